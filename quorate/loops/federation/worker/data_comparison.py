"""Compares the loaders of workers that have not said that their data are their own, by one sum of a few numbers.

Each worker compares its own numbers with their mean. With masks, the server thus reads nothing of a single worker.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import log, sqrt
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from quorate.core.errors import QuorateError
from quorate.loops.federation.parties.sums import ServerSums
from quorate.loops.federation.trust_settings import FEWEST_SUMMED
from quorate.loops.federation.worker.connection import Connection
from quorate.loops.script import search
from quorate.loops.script.script_objects import find_length
from quorate.loops.step.watched import WatchedScript
from quorate.loops.work.data_check import SEED_SPLIT, Selection, describe_selection
from quorate.programs.local_steps.skew import can_find_skew
from quorate.training.rate_tolerance import find_memory

_CHECKSUMS = 1 << 20  # whose sum over all workers is exact under masks
_TOLERANCE = 0.05  # of the loaders' lengths, as for a loop that ends just before its `steps`
_OWN_DATA = "give `samples=len(dataset)` to `quorate.distributed`, and iterate over `quorate.split_work(loader)`"
_OVERLAP = (
    "the workers have different selections of the same samples, as after a random split without a seed, so some would"
    " train on the samples with which others validate",
    f'{SEED_SPLIT}; if that is meant, pass `data="same"` to `quorate.distributed`',
)
_DIFFERENT = (
    "`quorate.split_work` needs the same data on all workers, but their data sets differ",
    f"if each worker has its own data, {_OWN_DATA}. If the script splits or shuffles them at random, give that a seed,"
    ' or some workers train on the samples with which others validate. To go on as it is, pass `data="same"`',
)
_UNMEASURED = (
    "the workers' data sets differ, but the optimizer's momentum is unknown or above 0.97, so \"auto\" can't measure"
    " whether local steps on them harm the model",
    f'{_OWN_DATA}; if the data sets are random parts of the same data, pass `data="same"`',
)
_SHORT_LOOPS = (
    f"the workers' loaders have different lengths, but a masked sum needs {FEWEST_SUMMED} workers with steps left, so"
    " the run would end with a short loop",
    f"{_OWN_DATA}; if all loops have the same number of steps, give it as `steps`",
)


def compare_loaders(script: WatchedScript, run: Connection, sums: ServerSums) -> bool | None:
    """Return whether the workers' loops have different lengths; None if that is unknown. All processes call this.

    Raises:
        QuorateError: If the workers' data don't suit the script.
    """
    momentum = max(find_memory(each).momentum for each in script.optimizers)
    needs_same_data = script.clock.is_used or (run.settings.program == "auto" and not can_find_skew(momentum))
    own = run.team.gather(_describe(script, needs_same_data) if run.team.is_first else None)[0]
    found = None if own is None else sums.count("loaders", own, is_needed=False)
    if found is None:
        return None
    workers, *totals = found
    random_ones, contents, keys, share, length, squares = totals
    is_random, own_contents, own_keys, own_share, own_length, _ = own
    has_same_contents = round(contents) == workers * own_contents
    has_same_keys = round(keys) == workers * own_keys
    if workers == 1:  # the first one has not waited for this one
        share += own_share
    if has_same_contents and not has_same_keys and own_share < 1 and share > 1 + _TOLERANCE:
        raise QuorateError(*_OVERLAP)
    are_comparable = random_ones < 0.5 and not is_random
    differs = not has_same_keys or (are_comparable and not has_same_contents)
    if needs_same_data and differs and script.given.data is None:
        raise QuorateError(*(_DIFFERENT if script.clock.is_used else _UNMEASURED))
    if script.clock.is_used:  # which gives all loops one length
        return False
    mean = length / workers
    have_one_length = 2 * sqrt(max(0.0, squares / workers - mean**2)) < _TOLERANCE
    if not have_one_length and sums.has_masks and run.settings.steps is None:
        raise QuorateError(*_SHORT_LOOPS)
    return not have_one_length or abs(own_length - mean) > _TOLERANCE


def _describe(script: WatchedScript, reads_whole: bool) -> Sequence[float] | None:
    """Return this worker's numbers for the sum; None if it has no loader with a length."""
    loader = _find_loader() if script.loader is None else script.loader
    length = find_length(loader)
    if loader is None or not length:
        return None
    selection = Selection()
    if script.given.data is None and not isinstance(loader.dataset, IterableDataset):
        selection = describe_selection(loader, reads_whole)
    checksums = [each % _CHECKSUMS for each in (selection.contents, selection.keys)]
    return [selection.is_random, *checksums, selection.share, log(length), log(length) ** 2]


def _find_loader() -> DataLoader[Any] | None:
    """Return the loader from which the script has taken its first batch."""
    return max(search.find_loaders(), key=lambda each: find_length(each) or 0, default=None)
