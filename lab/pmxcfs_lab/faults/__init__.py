"""Fault injection: `catalogue` lists all kinds of faults, `applying` injects and heals them."""
