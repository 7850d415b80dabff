"""Trees that are kept beside the database: lost ones, and those that a merge needs."""
