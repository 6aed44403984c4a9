"""Findings that stop a script, since only its author knows whether they are mistakes, and the argument `accept`."""

from __future__ import annotations

from typing import Literal, get_args

from quorate.core.doubts import read_accepted
from quorate.core.errors import QuorateError

Finding = Literal[
    "same batches",
    "different data",
    "different frozen weights",
    "different rates",
    "different settings",
    "different updates",
    "different weights",
    "own denominators",
    "own model",
    "own parameters",
    "pass without steps",
    "repeated samples",
    "rounded writes",
    "schedule length",
    "shared parameters",
    "stochastic rounding",
    "unknown length",
    "untested optimizer",
    "untracked buffer",
]
FINDINGS: tuple[Finding, ...] = get_args(Finding)


class Findings:
    """The findings that a script has accepted. They are no setting: workers may differ in them, and no run stores them.

    Args:
        accept: The argument of `quorate.distributed`.

    Raises:
        RecipeError: If that is no collection of known names.
    """

    def __init__(self, accept: object = ()) -> None:
        self._accepted = read_accepted(accept, FINDINGS)
        self._deferred: tuple[Finding, str, str] | None = None
        self._has_done_harm = False

    def is_accepted(self, name: Finding) -> bool:
        """Return whether the script has accepted a finding."""
        return name in self._accepted

    def require_accepted(self, name: Finding, problem: str, remedy: str) -> None:
        """Raise a `QuorateError` with a problem and its remedy, unless the script has accepted this finding."""
        if not self.is_accepted(name):
            raise QuorateError(problem, f'{remedy}; if you mean it, pass accept=["{name}"]')

    def defer(self, name: Finding, problem: str, remedy: str, *, has_done_harm: bool = False) -> None:
        """Do the same at the next step, where no exchange is half done.

        Args:
            has_done_harm: Whether the model or a printed number is wrong already. If no step follows, only such a
                finding raises an error, since that throws away a finished training.
        """
        if not self.is_accepted(name) and not self._has_done_harm:
            self._deferred = (name, problem, remedy)
            self._has_done_harm = has_done_harm

    def raise_deferred(self, *, has_ended: bool = False) -> None:
        """Raise the error of `defer`, if there is one."""
        if self._deferred is not None and (self._has_done_harm or not has_ended):
            self.require_accepted(*self._deferred)
