"""The history of changes, who made them, and the plan of an undo."""
