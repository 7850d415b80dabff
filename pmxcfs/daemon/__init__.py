"""The daemon: ``launch`` starts the process, and ``main`` connects its parts."""
