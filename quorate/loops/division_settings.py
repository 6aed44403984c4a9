"""The arguments of `quorate.distributed` that say how a step is divided among the workers."""

from __future__ import annotations

from collections.abc import Mapping
from numbers import Integral
from typing import Any, NamedTuple

from quorate.core.errors import RecipeError
from quorate.training.division import Division

NAMES = ("divide", "cut_batches", "already_divided")


class DivisionSettings(NamedTuple):
    """The arguments, with the default of the program in place of None."""

    divide: int | bool = False
    cut_batches: bool = False
    already_divided: bool = False

    def apply(self, division: Division) -> None:
        """Write them into a script's `Division`."""
        division.setting = self.divide
        division.may_cut = self.cut_batches
        division.is_given = self.already_divided


def read_division(
    given: Mapping[str, Any], chooses: bool, averages: bool, has_own_data: bool, adapts: bool = False
) -> DivisionSettings:
    """Read the arguments among all settings, or raise a `RecipeError`.

    Args:
        chooses: Whether the program chooses its strategy; `averages`: whether it always averages gradients.
        adapts: Whether it is a stream with a measured rate, which can follow a fixed division.
    """
    divide = given.get("divide")
    if not (divide is None or isinstance(divide, bool) or (isinstance(divide, Integral) and int(divide) >= 1)):
        raise RecipeError(f"`divide` is True, False or a number of parts; got {divide!r}", "divide=4")
    for name in NAMES[1:]:
        if not isinstance(given.get(name, False), bool):
            raise RecipeError(f"`{name}` must be True or False, got {given[name]!r}", f"{name}=True")
    if not isinstance(divide, bool | None):
        divide = int(divide) if int(divide) > 1 else False
    used = [name for name, value in ({**given, "divide": divide}).items() if name in NAMES and value]
    if used and has_own_data:
        raise RecipeError(
            f"`{used[0]}` needs workers with the same data, but `samples` says that they differ",
            f"leave out `{used[0]}`",
        )
    if used and not (chooses or averages or adapts):
        raise RecipeError(f"this program can't make up for a divided step, as `{used[0]}` needs", 'use "auto"')
    if averages and not isinstance(divide, bool | None):
        raise RecipeError("averaged gradients divide a step among all workers", 'divide=True, or use "auto"')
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
