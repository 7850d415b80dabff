"""What programs on several nodes see when they use the same files and locks."""
