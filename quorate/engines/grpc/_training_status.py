"""The part of a status that only a federation of scripts' own loops has."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True)
class TrainingStatus:
    """The latest measurements of a run, or of one worker.

    Args:
        step: The steps that are done; for a worker, its own.
        steps: The length of the run; None if it is unknown, and for a worker.
        steps_per_second: The speed, with all waiting.
        waiting_share: The share of the time that is spent on the exchange and on waiting.
        values: What the scripts have logged.
    """

    step: int
    steps: int | None = None
    steps_per_second: float | None = None
    waiting_share: float | None = None
    values: dict[str, float] = field(default_factory=dict)

    @property
    def loss(self) -> float | None:
        """The value `loss`, or else the first one with that word in its name."""
        return self.values.get("loss", next((each for name, each in self.values.items() if "loss" in name), None))

    def format_columns(self) -> tuple[str, str, str]:
        """Return the loss, the steps a second and the waiting share as texts."""
        forms = ((self.loss, ".4g"), (self.steps_per_second, ".3g"), (self.waiting_share, ".0%"))
        loss, speed, waiting = ("-" if value is None else format(value, form) for value, form in forms)
        return loss, speed, waiting
