"""The options, help and output that the command-line programs share. The daemon uses none."""
