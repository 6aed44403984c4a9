"""The schedulers, samplers and gradient scalers of a script: those that it has given, or else those that are found."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer

from quorate.core.errors import QuorateError
from quorate.loops.script import search
from quorate.loops.script.seeds import OwnGenerator

_INNER_SAMPLERS = ("base_dataloader", "batch_sampler", "sampler")  # the first is Accelerate's


def _to_list(name: str, given: Any, needed: Sequence[str]) -> list[Any] | None:
    """Return an argument as a list, after checking that each object has one of the `needed` attributes."""
    if given is None:
        return None
    objects = list(given) if isinstance(given, list | tuple) else [given]
    for each in objects:
        if isinstance(each, str | type) or not any(hasattr(each, attribute) for attribute in needed):
            raise QuorateError(
                f"`{name}` must be the loop's {name} or a list of them, got {each!r}", f"{name}={name}, or leave it out"
            )
    return objects


def find_length(iterable: Any) -> int | None:
    """Return an iterable's length, if it has one."""
    try:
        return len(iterable)
    except (TypeError, NotImplementedError):
        return None


def _list_nested_samplers(outer: Any) -> list[Any]:
    """Return a loader, sampler or generator, and all samplers within it."""
    found = [outer]
    for each in found:
        inner = (getattr(each, "__dict__", {}).get(name) for name in _INNER_SAMPLERS)
        found += [part for part in inner if part is not None]
    return found


class ScriptObjects:
    """The arguments `scheduler`, `sampler` and `scaler` of `quorate.distributed`; None stands for a search.

    Raises:
        QuorateError: If one has the wrong type.
    """

    def __init__(self, scheduler: Any = None, sampler: Any = None, scaler: Any = None, accelerator: Any = None) -> None:
        self.accelerator = accelerator
        self._schedulers = _to_list("scheduler", scheduler, ("step", "state_dict", "optimizer"))
        self._samplers = _to_list("sampler", sampler, ("__iter__", "manual_seed", "shuffle"))
        self._scalers = _to_list("scaler", scaler, ("unscale_",))

    @property
    def has_schedulers(self) -> bool:
        """Whether the script has given its schedulers, so that no others count."""
        return self._schedulers is not None

    def list_schedulers(self, optimizers: Sequence[Optimizer]) -> list[Any]:
        """Return the schedulers, without the wrappers of Accelerate."""
        if self._schedulers is None:
            return search.find_schedulers(optimizers)
        return [getattr(each, "scheduler", each) for each in self._schedulers]

    def list_samplers(self) -> list[Any]:
        """Return the samplers, and any given generator."""
        if self._samplers is None:
            return search.find_samplers()
        nested = {id(part): part for each in self._samplers for part in _list_nested_samplers(each)}
        return [each for each in nested.values() if isinstance(each, OwnGenerator) or hasattr(each, "__dict__")]

    def list_scalers(self) -> list[Any]:
        """Return the gradient scalers that are enabled."""
        if self._scalers is None:
            return search.find_scalers()
        return [each for each in self._scalers if each.is_enabled()]
