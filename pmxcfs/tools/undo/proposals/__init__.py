"""Plans an undo from the history. ``pmxcfs.tools.undo`` describes the steps."""
