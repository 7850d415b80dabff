"""Validators: each checks one invariant on a run's recording. `catalogue` lists them."""
