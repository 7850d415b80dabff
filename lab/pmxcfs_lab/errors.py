"""The one error that the lab shows to people."""


class LabError(Exception):
    """A sentence about what is wrong, with advice in `hint`, if there is any.

    Every function of the lab raises it when it fails.
    """

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint
        if hint:
            self.add_note(hint)  # for tracebacks, such as that of a failed test
