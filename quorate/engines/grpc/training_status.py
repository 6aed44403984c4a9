"""The part of a status that only a federation of scripts' own loops has."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True)
class TrainingStatus:
    """The latest measurements of a run, or of one worker.

    Args:
        step: The steps that are done; for a worker, its own.
        steps: The length of the run; None if it is unknown, and for a worker.
        steps_per_second: The speed, with all waiting; 0 while no steps are made. Once the server has ended, the run's
            mean while it trained, or the worker's last one.
        waiting_share: The share of the time that is spent on the exchange and on waiting.
        values: What the scripts have logged.
        value_steps: The run's step at which each value was reported.
        age: The seconds since the run's last round, or since the worker's last report; None if unknown.
    """

    step: int
    steps: int | None = None
    steps_per_second: float | None = None
    waiting_share: float | None = None
    values: dict[str, float] = field(default_factory=dict)
    value_steps: dict[str, int] = field(default_factory=dict)
    age: float | None = None

    @property
    def loss_name(self) -> str:
        """The name `loss`, or else the first logged one with that word in it."""
        if "loss" in self.values:
            return "loss"
        return next((name for name in self.values if "loss" in name.lower()), "loss")

    @property
    def loss(self) -> float | None:
        """The value of `loss_name`."""
        return self.values.get(self.loss_name)

    def format_value(self, name: str) -> str:
        """Return a logged value with its step as text."""
        if name not in self.values:
            return "-"
        step = f" (step {self.value_steps[name]})" if name in self.value_steps else ""
        return f"{self.values[name]:.4g}{step}"

    def format_columns(self) -> tuple[str, str, str]:
        """Return the loss, the steps a second and the waiting share as texts."""
        forms = ((self.loss, ".4g"), (self.steps_per_second, ".3g"), (self.waiting_share, ".0%"))
        loss, speed, waiting = ("-" if value is None else format(value, form) for value, form in forms)
        return loss, speed, waiting
