"""A source's claim, the function that measures it, and the verdict that follows from the measurement."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

FASTER = 1.2  # the least speed-up that confirms a claim to be faster, if the claim has no number


@dataclass(frozen=True)
class Outcome:
    """What was measured for a claim.

    Args:
        text: the figure, as the table shows it.
        holds: whether the figure meets the claim's criterion.
        condition: what the result depends on beyond the source's method; "" if there is nothing.
    """

    text: str
    holds: bool
    condition: str = ""

    @property
    def verdict(self) -> str:
        """The column in which the claim is counted."""
        if not self.holds:
            return "no"
        return "under conditions" if self.condition else "yes"


@dataclass(frozen=True)
class Claim:
    """A row of the table of claims.

    Args:
        method: the method's name, with its source.
        statement: what the source claims.
        run: the recipes or the benchmark that show it.
        measure: a function of whether the quick form is wanted. Its docstring states the criterion.
    """

    method: str
    statement: str
    run: str
    measure: Callable[[bool], Outcome]

    @property
    def name(self) -> str:
        """The name for `--only`."""
        return self.measure.__name__


class NotMeasured(Exception):
    """A data set or a stored figure is missing."""


def claim(method: str, statement: str, run: str) -> Callable[[Callable[[bool], Outcome]], Claim]:
    """Return a decorator that turns a measuring function into a `Claim`."""
    return partial(Claim, method, statement, run)
