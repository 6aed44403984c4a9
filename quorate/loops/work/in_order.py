"""Loads chosen batches of one machine's pass over a loader, for workers that divide its steps exactly."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain, tee
from typing import Any

import torch
from torch.utils.data import DataLoader

from quorate.loops.script.script_objects import _list_nested_samplers
from quorate.loops.script.seeds import Seed, describe_state, list_seeds
from quorate.loops.work.common_draws import draw_in_common, find_generators
from quorate.loops.work.loaders import get_sampler, load_in_order
from quorate.loops.work.turns import Pick


def _list_own_seeds(loader: DataLoader[Any]) -> list[Seed]:
    return [*list_seeds(_list_nested_samplers(loader)), *find_generators(get_sampler(loader))]


def describe_own_order(loader: Any) -> list[int]:
    """Return checksums of the seeds by which a loader shuffles without the global generators."""
    return list(map(describe_state, _list_own_seeds(loader)))


def begin_own_pass(loader: DataLoader[Any]) -> None:
    """Advance a loader's generator as `iter(loader)` does, which first draws the seed of the loader's processes."""
    if loader.generator is not None:
        torch.empty((), dtype=torch.int64, device="cpu").random_(generator=loader.generator)


def read_own_lap(loader: DataLoader[Any], seed: int) -> list[Any]:
    """Return the entries of a loader's next pass, and advance its own generators as that pass would.

    Args:
        seed: That of the global generators, which differ between the processes.
    """
    with draw_in_common() as reseed:
        reseed(seed)
        return list(get_sampler(loader))


def _list_entries(picks: Iterator[Pick], read_entry: Callable[[int], Any]) -> Iterator[Any]:
    for pick in picks:
        entry = read_entry(pick.position)
        yield entry if pick.rows is None else [entry[row] for row in pick.rows]


class PickedBatches:
    """A loader's processes work ahead, so they follow a forecast of the picks, and begin again if that was wrong.

    Args:
        seed: See `load_in_order`.
    """

    def __init__(self, loader: DataLoader[Any], seed: int) -> None:
        self._loader = loader
        self._seed = seed
        self._forecast: Iterator[Pick] = iter(())
        self._batches: Iterator[Any] = iter(())

    def take(self, picks: Iterator[Pick], open_lap: Callable[[], Callable[[int], Any]]) -> Any:
        """Return the batch of the first pick; the others are expected next.

        Args:
            open_lap: Returns a function that gives the sampler's entries at rising positions.
        """
        wanted = next(picks)
        if next(self._forecast, None) != wanted:
            self._forecast, ahead = tee(picks)
            entries = _list_entries(chain([wanted], ahead), open_lap())
            self._batches = load_in_order(self._loader, entries, self._seed + wanted.position)
        return next(self._batches)
