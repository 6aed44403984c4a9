"""What a script sees between two passes of `quorate.split_work`: the workers' common model, and common random numbers.

Validations then have equal results on all processes, so that early stopping and plateau rules decide alike. A
validation within a pass gets the model in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

from quorate.core.global_generators import seed_all_temporarily


class BetweenPasses:
    """Stays open from the end of a pass to the script's next step."""

    def __init__(self) -> None:
        self._model = ExitStack()
        self._draws = ExitStack()
        self.has_seeded = False
        """Whether the global generators have a common seed."""
        self._show: Callable[[], AbstractContextManager[None]] | None = None

    def show_model(self, show: Callable[[], AbstractContextManager[None]]) -> None:
        """Enter the context that a function returns."""
        self._model.enter_context(show())
        self._show = show

    def seed_generators(self, seed: int) -> None:
        """Seed the global generators."""
        self._draws.enter_context(seed_all_temporarily(seed))
        self.has_seeded = True

    def restore_generators(self) -> None:
        """Give the worker its own random numbers back."""
        self._draws.close()
        self.has_seeded = False

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Give the worker its own model back within this context."""
        show = self._show
        self._show = None
        self._model.close()
        yield
        if show is not None:
            self.show_model(show)

    def close(self) -> None:
        """Give the worker its own model and random numbers back."""
        self._show = None
        self._model.close()
        self.restore_generators()
