"""The description of rounds, in a process group and with a server; `Way` and `Pace` are its stored forms."""

from __future__ import annotations

from dataclasses import dataclass

from quorate.core.errors import RecipeError


@dataclass(frozen=True)
class Rounds:
    """When the fragments of a model are sent and merged; `streaming_sgd` describes the fields."""

    fragments: int = 4
    interval: int = 1
    overlap: int = 1
    lookahead: float = 0.0
    scatter: bool = False
    adaptive_rate: bool = False

    @property
    def cycle(self) -> int:
        """The steps between two rounds of one fragment."""
        return self.fragments * self.interval

    @property
    def age(self) -> float:
        """The mean age, in steps, of what a worker knows of the others' progress."""
        return self.cycle / 2 + self.overlap

    @property
    def stretch(self) -> float:
        """The factor of the local steps that puts a worker `lookahead` steps ahead, on average."""
        return 1 + self.lookahead / self.age

    def describe(self) -> str:
        """Return the fragments and the interval in words."""
        text = f"streaming_sgd, {self.fragments} fragment{'s' * (self.fragments > 1)}"
        if self.interval > 1:
            text += f", a round every {self.interval} steps"
        return text

    def require_valid(self) -> None:
        """Raise a `RecipeError` unless the rule of `streaming_sgd` can run these rounds."""
        if self.fragments < 1:
            raise RecipeError(f"`fragments` is a number of parts, at least 1; got {self.fragments}", "fragments = 4")
        if self.interval < 1:
            raise RecipeError(f"`interval` is a number of steps, at least 1; got {self.interval}", "interval = 1")
        limit = "`fragments`" if self.interval == 1 else "`fragments` times `interval`"
        if not 1 <= self.overlap <= self.cycle:
            raise RecipeError(
                f"`overlap` is a number of steps from 1 to {limit}, which is {self.cycle}; got {self.overlap}",
                "overlap = 1",
            )
        farthest = self.cycle + self.overlap
        if not 0 <= self.lookahead <= farthest:
            raise RecipeError(
                f"`lookahead` is a number of steps from 0 to {limit} + `overlap`, which is {farthest};"
                f" got {self.lookahead}",
                "lookahead = 1",
            )
