"""The exception for errors that the lab reports to users."""


class LabError(Exception):
    """A lab operation failed. The message says why, and the optional `hint` says what to do.

    Every function of the lab raises this exception when it fails.
    """

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint
        if hint:
            self.add_note(hint)  # for tracebacks, such as that of a failed test
