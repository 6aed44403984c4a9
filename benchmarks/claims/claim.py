"""A source's claim, the function that measures it, and the verdict that follows from the measurement."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial

FASTER = 1.2  # the least speed-up that confirms a claim to be faster, if the claim has no number


class Evidence(Enum):
    """What a measurement can show about its claim."""

    EXPERIMENT = auto()
    """The method is compared with the right baseline, and the result could go either way."""
    CHECK = auto()
    """The result follows from a theorem or from our own design, so it can only reveal a bug in our code."""
    INSUFFICIENT = auto()
    """The baseline or the seeds are missing, or the result follows from inputs that we chose."""


@dataclass(frozen=True)
class Outcome:
    """What was measured for a claim.

    Args:
        figures: the text of each measured number, by the name of its quantity.
        holds: whether the figures meet the claim's criterion.
        condition: what the result depends on beyond the source's method, as it continues "It holds ..."; or "".
    """

    figures: Mapping[str, str]
    holds: bool
    condition: str = ""


@dataclass(frozen=True)
class Claim:
    """A row of the table of claims.

    Args:
        method: the method's name, with its source.
        statement: what the source claims.
        run: the recipes or the benchmark that show it.
        measure: a function of whether the quick form is wanted. Its docstring states the criterion.
        remark: the reason for the verdict, or its limits, in whole sentences.
    """

    method: str
    statement: str
    run: str
    measure: Callable[[bool], Outcome]
    remark: str = ""
    evidence: Evidence = Evidence.EXPERIMENT

    @property
    def name(self) -> str:
        """The name for `--only`."""
        return self.measure.__name__

    def judge(self, outcome: Outcome) -> str:
        """Return the verdict. No figure confirms or refutes a claim if the evidence is insufficient."""
        if self.evidence is Evidence.INSUFFICIENT:
            return "not tested"
        if not outcome.holds:
            return "no"
        if self.evidence is Evidence.CHECK:
            return "code checked"
        return "under conditions" if outcome.condition else "yes"

    def explain(self, outcome: Outcome) -> str:
        """Return the condition of an outcome, if the verdict has one, and the remark."""
        if self.judge(outcome) == "under conditions":
            return f"It holds {outcome.condition}. {self.remark}".rstrip()
        return self.remark


class NotMeasured(Exception):
    """A data set or a stored figure is missing."""


def claim(
    method: str, statement: str, run: str, remark: str = "", evidence: Evidence = Evidence.EXPERIMENT
) -> Callable[[Callable[[bool], Outcome]], Claim]:
    """Return a decorator that turns a measuring function into a `Claim`."""
    return partial(Claim, method, statement, run, remark=remark, evidence=evidence)
