"""The arguments of `quorate.distributed` that say how a step is divided among the workers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from quorate.core.errors import RecipeError
from quorate.training.division import Division

NAMES = ("divide", "cut_batches", "already_divided")


class DivisionSettings(NamedTuple):
    """The arguments, with the default of the program in place of None."""

    divide: bool = False
    cut_batches: bool = False
    already_divided: bool = False

    def apply(self, division: Division) -> None:
        """Write them into a script's `Division`."""
        division.setting = self.divide
        division.may_cut = self.cut_batches
        division.is_given = self.already_divided


def read_division(
    given: Mapping[str, Any], chooses: bool, averages: bool, has_own_data: bool, streams: bool = False
) -> DivisionSettings:
    """Read the arguments among all settings, or raise a `RecipeError`.

    Args:
        chooses: Whether the program chooses its strategy; `averages`: whether it always averages gradients.
        streams: Whether it is a stream with a measured rate, whose refusal says what to use instead.
    """
    divide = given.get("divide")
    if not isinstance(divide, bool | None):
        raise RecipeError(
            f"`divide` must be True or False, since a step is divided among all workers or not at all; got {divide!r}",
            "divide=True for one machine's steps, or divide=False for whole steps on each worker",
        )
    for name in NAMES[1:]:
        if not isinstance(given.get(name, False), bool):
            raise RecipeError(f"`{name}` must be True or False, got {given[name]!r}", f"{name}=True")
    used = [name for name in NAMES if given.get(name)]
    if used and has_own_data:
        raise RecipeError(
            f"`{used[0]}` needs workers with the same data, but `samples` says that they differ",
            f"leave out `{used[0]}`",
        )
    if used and streams:
        raise RecipeError(
            f"a stream takes whole steps, since divided ones end with a worse model, so it has no `{used[0]}`",
            f'use "auto", or "synchronous_sgd" with `{used[0]}=True` and `bits=2`; or leave out `{used[0]}`',
        )
    if used and not (chooses or averages):
        raise RecipeError(f"this program can't make up for a divided step, as `{used[0]}` needs", 'use "auto"')
    if "already_divided" in used and len(used) > 1:
        other = next(name for name in used if name != "already_divided")
        raise RecipeError(f"with `already_divided`, nothing is left for `{other}` to divide", f"leave out `{other}`")
    if "cut_batches" in used and divide is False:
        raise RecipeError("`cut_batches` has no effect, since `divide` forbids a division", "leave out one of them")
    if divide is None:
        # A limit of 1 promises that the loop runs all its iterations.
        divide = "cut_batches" in used or (chooses and not has_own_data and given.get("max_gain") != 1)
    if "already_divided" in used:
        return DivisionSettings(already_divided=True)
    return DivisionSettings(divide, "cut_batches" in used)
