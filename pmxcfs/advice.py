"""Describes a problem to an operator, with the commands that solve it."""

from pmxcfs.ids import value


@value(frozen=True, slots=True)
class Advice:
    """A problem in an operator's words, with the commands to run.

    Attributes:
        code: identifies the problem, for programs.
        sentence: what is wrong.
        details: sentences that explain it.
        commands: what to run next, in this order.
    """

    code: str
    sentence: str
    details: tuple[str, ...] = ()
    commands: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.sentence}: {'; '.join(self.commands)}"
