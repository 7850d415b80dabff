"""Stores kept trees beside the database, and the common trees that their merge needs."""
