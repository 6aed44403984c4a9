"""What a recipe says outside [task] that limits, or guides, the settings which a table derives from its rows."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple


class TrainingFacts(NamedTuple):
    """How a task will be trained.

    Args:
        is_federated: Whether the rows belong to sites, which would agree on the settings by counts alone.
        has_noise: Whether differential privacy protects the rows.
        scores_training_rows: Whether folds or a tuning report scores on parts of the training rows.
        adaptive_lr: The learning rate of an optimizer that normalizes its steps, as Adam does; otherwise None.
    """

    is_federated: bool = False
    has_noise: bool = False
    scores_training_rows: bool = False
    adaptive_lr: float | None = None

    @property
    def may_inspect_rows(self) -> bool:
        """Whether settings may rest on more than the counts of single columns."""
        return not (self.is_federated or self.has_noise)


_DEFAULT = TrainingFacts()
_facts = ContextVar("training_facts", default=_DEFAULT)


def get_training_facts() -> TrainingFacts:
    """Return the facts of the recipe whose task is being loaded; outside a recipe, the defaults."""
    return _facts.get()


@contextmanager
def use_training_facts(facts: TrainingFacts) -> Iterator[None]:
    """Apply facts to the tasks that are loaded while the context lasts."""
    token = _facts.set(facts)
    try:
        yield
    finally:
        _facts.reset(token)
