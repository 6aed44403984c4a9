"""A worker's optimizers in words, by which the server names a worker that has other ones."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import islice
from numbers import Real
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from quorate.core.terminal import escape_line

MOST_SETTINGS = 2048
LONGEST_TEXT = 120
_OF_KERNELS = {"foreach", "fused", "capturable", "differentiable"}  # each machine may choose these
_KIND = "optimizer"
_NAMED = 4  # differences


def describe_optimizers(optimizers: Sequence[Optimizer]) -> dict[str, str]:
    """Return the classes, and the settings of each parameter group as they were before any scheduler's step."""
    found = {_KIND: " and ".join(type(each).__name__ for each in optimizers)}
    groups = [(group, getattr(each, "defaults", {})) for each in optimizers for group in each.param_groups]
    for number, (group, defaults) in enumerate(groups):
        place = f" of parameter group {number}" if number else ""
        scheduled = {"momentum", "betas"} if "max_momentum" in group else set()
        for name in sorted(group.keys() & defaults.keys() - _OF_KERNELS - scheduled):
            found[f"`{name}`{place}"] = _format(group.get(f"initial_{name}", group[name]))
    return {name[:LONGEST_TEXT]: text[:LONGEST_TEXT] for name, text in islice(found.items(), MOST_SETTINGS)}


def _format(value: Any) -> str:
    if isinstance(value, tuple | list):
        return f"({', '.join(map(_format, value))})"
    if isinstance(value, bool | str | None):
        return str(value)
    if isinstance(value, Real) or (isinstance(value, Tensor) and value.numel() == 1):
        return f"{float(value):.6g}"
    return type(value).__name__


def compare_optimizers(run: Mapping[str, str], own: Mapping[str, str]) -> str:
    """Return how a worker's optimizers differ, to follow its name; "" if they don't, or if either is unknown."""
    names = [name for name in run if own.get(name, run[name]) != run[name]]  # versions of torch have other settings
    if _KIND in names:
        names = [_KIND]
    parts = [f"the {name} {own[name]}, where the run has {run[name]}" for name in names[:_NAMED]]
    return escape_line(f"has {'; '.join(parts)}")[:1000] if parts else ""


def drop_rates(described: Mapping[str, str]) -> dict[str, str]:
    """Return a result of `describe_optimizers` without the learning rates."""
    return {name: text for name, text in described.items() if not name.startswith("`lr`")}


def is_adam(described: Mapping[str, str]) -> bool:
    """Return whether a result of `describe_optimizers` is that of one Adam."""
    return described.get(_KIND) in ("Adam", "AdamW")
