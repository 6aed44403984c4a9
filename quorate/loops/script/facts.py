"""What a loop knows of its script. Each fact is measured in the first steps, unless an argument gives it."""

from __future__ import annotations

from numbers import Integral
from typing import Literal, NamedTuple

from quorate.core.errors import RecipeError


class ScriptFacts(NamedTuple):
    """The arguments of `quorate.distributed` with these names; None for a fact that is unknown."""

    accumulation: int | None = None
    reuse_outputs: bool | None = None
    data: Literal["same", "split"] | None = None
    epochs: int | None = None

    def require_valid(self) -> None:
        """Raise a `RecipeError` if an argument is wrong."""
        for name in ("accumulation", "epochs"):
            value = getattr(self, name)
            if value is not None and (isinstance(value, bool) or not isinstance(value, Integral) or int(value) < 1):
                raise RecipeError(f"`{name}` must be a whole number, at least 1; got {value!r}", f"{name}=8")
        if not isinstance(self.reuse_outputs, bool | None):
            raise RecipeError(
                f"`reuse_outputs` must be True or False, got {self.reuse_outputs!r}", "reuse_outputs=False"
            )
        if self.data not in (None, "same", "split"):
            raise RecipeError(f'`data` must be "same" or "split", got {self.data!r}', 'data="same"')
