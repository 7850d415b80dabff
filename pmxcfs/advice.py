"""Describes a problem to an operator, with the commands that solve it."""

from pmxcfs.ids import value


@value(frozen=True, slots=True)
class Advice:
    """A problem described for an operator, with the commands that fix it.

    Attributes:
        code: a machine-readable identifier of the problem.
        sentence: the description of the problem.
        details: further explanations.
        commands: the shell commands to run, in this order.
    """

    code: str
    sentence: str
    details: tuple[str, ...] = ()
    commands: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.sentence}: {'; '.join(self.commands)}"
