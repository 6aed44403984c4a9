"""Findings that stop a script, since only its author knows whether they are mistakes, and the argument `accept`."""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal, get_args

from quorate.core.errors import QuorateError, RecipeError, suggestion

Finding = Literal[
    "same batches",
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
_KNOWN: tuple[Finding, ...] = get_args(Finding)


class Findings:
    """The findings that a script has accepted. They are no setting: workers may differ in them, and no run stores them.

    Args:
        accept: The argument of `quorate.distributed`.

    Raises:
        RecipeError: If that is no collection of known names.
    """

    def __init__(self, accept: object = ()) -> None:
        if isinstance(accept, str) or not isinstance(accept, Collection):
            example = accept if accept in _KNOWN else _KNOWN[0]
            raise RecipeError(f"`accept` must be a list of names, got {accept!r}", f'accept=["{example}"]')
        for name in accept:
            if name not in _KNOWN:
                raise RecipeError(f"`accept` has the unknown finding {name!r}", suggestion(str(name), _KNOWN))
        self._accepted = frozenset(accept)
        self._deferred: tuple[Finding, str, str] | None = None

    def is_accepted(self, name: Finding) -> bool:
        """Return whether the script has accepted a finding."""
        return name in self._accepted

    def require_accepted(self, name: Finding, problem: str, remedy: str) -> None:
        """Raise a `QuorateError` with a problem and its remedy, unless the script has accepted this finding."""
        if not self.is_accepted(name):
            raise QuorateError(problem, f'{remedy}; if you mean it, pass accept=["{name}"]')

    def defer(self, name: Finding, problem: str, remedy: str) -> None:
        """Do the same at the next step. If none follows, an error would only throw away a finished training."""
        if not self.is_accepted(name):
            self._deferred = (name, problem, remedy)

    def raise_deferred(self) -> None:
        """Raise the error of `defer`, if there is one."""
        if self._deferred is not None:
            self.require_accepted(*self._deferred)

    def describe_deferred(self) -> str:
        """Return the problem and the remedy of `defer`, or ""."""
        return "" if self._deferred is None else "; ".join(self._deferred[1:])
