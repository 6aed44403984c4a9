"""Compares the data of the processes by their contents, before they divide them.

The same samples in the same order can be dealt out. Disjoint samples are split already. An overlap is the sign of a
random split without a seed: some processes would then train on the samples with which others validate.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from itertools import islice
from math import ceil, inf, sqrt
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler, TensorDataset

from quorate.core.errors import QuorateError
from quorate.loops.script.same_data import is_split
from quorate.loops.script.script_objects import find_length
from quorate.loops.work.common_draws import draw_in_common, find_generators
from quorate.loops.work.contents import (
    compute_digest,
    describe_item,
    describe_parts,
    describe_rows,
    find_changed_parts,
)
from quorate.loops.work.items import is_sequence, read_lap
from quorate.loops.work.loaders import get_sampler, has_indices
from quorate.loops.work.streams import Begun, begin_lap, can_be_read_again

Gather = Callable[[Any], list[Any]]
_PROBES = 8  # samples or batches that must be equal
_FIRST_KEYS, _MOST_KEYS = 1 << 12, 1 << 21  # entries of a sampler that are compared at first, and if those differ
_SKETCH = 512  # smallest checksums of a set that stand for it
_DRAWS = 6  # times the root of the number of samples; equal data then have 36 of the draws in common
_STREAMED_ROWS = 4096  # which have as many in common if a stream has half a million
_SHARED = 0.2  # the least share of common samples that is no padding, as by a `DistributedSampler`
_PATIENCE = 60.0  # seconds for reading all samples, which is needed only if they overlap
_SMALLEST = 64  # rows of a variable that may hold data
SEED_SPLIT = (
    "write `import random, numpy, torch; random.seed(0); numpy.random.seed(0); torch.manual_seed(0)` at the top of the"
    " script, or as the first line within `quorate.distributed` if the samples are drawn there"
)


class Verdict(Enum):
    """How the data of the processes are related; a later one allows less."""

    SAME = auto()
    UNKNOWN = auto()  # the samples differ at each read
    OTHER_ORDER = auto()
    OTHER_DRAWS = auto()  # each lap has other samples, of which the processes have some in common
    OTHER_START = auto()  # the first items differ, and no more can be read
    SPLIT = auto()


def _refuse_overlap(what: str) -> QuorateError:
    return QuorateError(
        f"the processes have different selections of the same samples in {what}, as after a random split without a"
        " seed, so some would train on the samples with which others validate",
        f"{SEED_SPLIT}; if each process is meant to have its own selection, leave out `quorate.split_work`",
    )


def _are_equal(values: Sequence[Any]) -> bool:
    return all(each == values[0] for each in values)


def _have_overlap(drawn: Sequence[Sequence[int]], coverage: float) -> bool:
    """Return whether the first process shares samples with another, given checksums of samples that each has drawn.

    Args:
        coverage: The probability that a process has drawn a given one of its samples; 0 if that is unknown.
    """
    counts = [Counter(each) for each in drawn]
    for other in counts[1:]:
        # Samples with few possible values are also equal by chance, as often within a process as between two.
        by_chance = sum(each * (each - 1) for own in (counts[0], other) for each in own.values()) / 2
        excess = sum(each * other[key] for key, each in counts[0].items()) - by_chance
        if excess > max(3 * sqrt(2 * by_chance + 1), _SHARED * coverage * min(counts[0].total(), other.total())):
            return True
    return False


def _flatten(keys: Iterable[Any]) -> Iterator[Any]:
    for each in keys:
        each = each.tolist() if isinstance(each, Tensor | np.ndarray | np.generic) else each
        yield from _flatten(each) if isinstance(each, list) else (each,)


class _Samples:
    """A data set, and the keys that a sampler draws from it.

    Args:
        sampler: None for a sequence, whose items may be batches.
    """

    def __init__(self, dataset: Any, sampler: Iterable[Any] | None = None) -> None:
        self._sampler = sampler
        self._subsets: list[Any] = []
        while isinstance(dataset, Subset):  # whose indices tell exactly which samples it has
            self._subsets.append(dataset.indices)
            dataset = dataset.dataset
        self._dataset = dataset
        self._generators = find_generators(dataset)
        self.size = find_length(dataset)
        self.ignored: set[int] = set()

    def list_keys(self, most: int) -> list[Any]:
        """Return the first keys of a lap, which all processes draw with one seed."""
        length = len(self._subsets[0]) if self._subsets else self.size
        sampler = range(length or 0) if self._sampler is None else self._sampler
        keys = list(islice(_flatten(read_lap(sampler, 0, most)), most))
        for indices in self._subsets:
            keys = list(_flatten(indices[each] for each in keys))
        return keys

    def read(self, keys: Iterable[Any], describe: Callable[[Any], Any]) -> list[Any]:
        """Return a description of some samples, with equal augmentations; [] if only the loader can read them."""
        found = []
        with suppress(Exception), draw_in_common(self._generators) as reseed:  # a data set may take any keys
            for key in keys:
                reseed(0)
                found.append(describe(self._dataset[key]))
            return found
        return []

    def identify(self, keys: Iterable[Any]) -> list[list[int]]:
        """Return the checksums of some samples, and those of their rows if they may be batches."""

        def describe(item: Any) -> tuple[int, list[int]]:
            has_rows = self._sampler is None and isinstance(self._dataset, list | tuple)
            return describe_item(item, self.ignored), describe_rows(item, self.ignored) if has_rows else []

        found = self.read(keys, describe)
        return [[each for each, _ in found], [row for _, rows in found for row in rows]]


def _spread_probes(size: int) -> list[int]:
    return sorted({(size - 1) * each // (_PROBES - 1) for each in range(_PROBES)})


def _compare_contents(samples: _Samples, keys: Sequence[Any], gather: Gather) -> Verdict:
    """Compare the data sets at a few keys; `SPLIT` only says that they differ."""
    sizes = gather(samples.size)
    probes = keys[:_PROBES]
    if all(sizes) and all(type(each) is int for each in probes):
        probes = _spread_probes(min(sizes))
    first = samples.read(probes, describe_parts)
    gathered = gather(first)
    if _are_equal(gathered):
        return Verdict.SAME if any(first) else Verdict.UNKNOWN
    # An augmentation may draw numbers that no seed controls. The parts that it changes tell nothing.
    changed: set[int] = set()
    for _ in range(2):
        changed.update(*map(find_changed_parts, first, samples.read(probes, describe_parts)))
    samples.ignored = {at for each in gather(sorted(changed)) for at in each}
    kept = [[[part for at, part in enumerate(row) if at not in samples.ignored] for row in each] for each in gathered]
    if not _are_equal(kept):
        return Verdict.SPLIT
    return Verdict.SAME if any(kept[0]) else Verdict.UNKNOWN


def _compare_keys(samples: _Samples, gather: Gather, what: str) -> Verdict:
    """Compare the samples that the processes draw from equal data sets."""
    keys = samples.list_keys(_MOST_KEYS)
    own = sorted({compute_digest(each) for each in keys})
    is_selection = len(keys) < _MOST_KEYS and set(keys) == set(samples.list_keys(_MOST_KEYS))
    is_whole = len(own) == samples.size
    sketches, digests, are_selections, are_whole = zip(
        *gather([own[:_SKETCH], compute_digest(own), is_selection, is_whole]), strict=True
    )
    if _are_equal(digests) or all(are_whole):
        return Verdict.OTHER_ORDER
    limit = min((each[-1] for each in sketches if len(each) == _SKETCH), default=inf)
    if not _have_overlap([[key for key in each if key <= limit] for each in sketches], coverage=1):
        return Verdict.SPLIT
    if all(are_selections):
        raise _refuse_overlap(what)
    return Verdict.OTHER_DRAWS


def _compare_samples(samples: _Samples, gather: Gather, what: str) -> Verdict:
    """Compare the samples of different data sets, first by a draw from each."""
    keys = list(dict.fromkeys(samples.list_keys(_MOST_KEYS)))
    count = min(len(keys), ceil(_DRAWS * sqrt(len(keys))))
    began = time.monotonic()
    drawn = samples.identify(random.SystemRandom().sample(keys, count))
    seconds = (time.monotonic() - began) * len(keys) / max(1, count)
    items, rows, coverages, times = zip(*gather([*drawn, count / max(1, len(keys)), seconds]), strict=True)
    if not any(_have_overlap(each, min(coverages)) for each in (items, rows)):
        return Verdict.SPLIT
    if max(times) < _PATIENCE and len(keys) < _MOST_KEYS:
        digests = gather([each and compute_digest(sorted(each)) for each in samples.identify(keys)])
        if any(each[0] and _are_equal(each) for each in zip(*digests, strict=True)):
            return Verdict.OTHER_ORDER
    raise _refuse_overlap(what)


def _compare_indexed(samples: _Samples, gather: Gather, what: str) -> Verdict:
    keys = samples.list_keys(_FIRST_KEYS)
    verdict = _compare_contents(samples, keys, gather)
    if verdict == Verdict.SPLIT:
        return _compare_samples(samples, gather, what)
    if _are_equal(gather(compute_digest(keys))):
        return verdict
    return _compare_keys(samples, gather, what)


def _read_stream(iterable: Any, seed: int, ignored: Collection[int], most: float) -> tuple[list[int], bool]:
    """Return the checksums of a lap's first samples, and whether these are all."""
    found: list[int] = []
    began = time.monotonic()
    with draw_in_common() as reseed:
        reseed(seed)
        for item in begin_lap(iterable, seed):
            found += describe_rows(item, ignored) or [describe_item(item, ignored)]
            if len(found) >= most or time.monotonic() - began > _PATIENCE / 2:
                return found, False
    return found, True


def _compare_streams(source: Begun, gather: Gather, what: str) -> Verdict:
    # A generator may have side effects, and a loader's state should not run ahead of the training.
    is_repeatable = can_be_read_again(source.iterable)
    seed = gather(random.getrandbits(32))[0]
    first = [describe_parts(each) for each in source.peek(_PROBES if is_repeatable else 1, seed)]
    gathered = gather(first)
    if _are_equal(gathered):
        return Verdict.SAME if any(first) else Verdict.UNKNOWN
    if not is_repeatable:
        return Verdict.OTHER_START
    source.forget()  # a loader with persistent processes has one iterator for all passes
    again = map(describe_parts, Begun(source.iterable).peek(_PROBES, seed))
    changed = set[int]().union(*map(find_changed_parts, first, again))
    ignored = {at for each in gather(sorted(changed)) for at in each}
    kept = [[[part for at, part in enumerate(row) if at not in ignored] for row in each] for each in gathered]
    if not any(map(any, kept)):  # all parts have changed, as they do if the order does
        ignored = set()
    elif _are_equal(kept):
        return Verdict.SAME
    if not _have_overlap(*_gather_first_rows(source.iterable, seed, ignored, gather)):
        return Verdict.SPLIT
    # Each process has a fixed selection if two of its laps, in other orders, have the same samples.
    laps = [_read_stream(source.iterable, seed + each, ignored, _MOST_KEYS) for each in range(2)]
    digests = [compute_digest(sorted(rows)) if is_whole else None for rows, is_whole in laps]
    selections = gather(digests[0] if _are_equal(digests) else None)
    if None in selections:
        return Verdict.OTHER_DRAWS
    if _are_equal(selections):
        return Verdict.OTHER_ORDER
    raise _refuse_overlap(what)


def _gather_first_rows(iterable: Any, seed: int, ignored: Collection[int], gather: Gather) -> tuple[Any, float]:
    rows, are_whole = zip(*gather(_read_stream(iterable, seed, ignored, _STREAMED_ROWS)), strict=True)
    return rows, float(all(are_whole))


def compare_data(iterable: Any, gather: Gather) -> Verdict:
    """Compare the iterable of a pass, which is a `Begun` unless its items have indices; all processes call this.

    Raises:
        QuorateError: If the processes have some samples in common, but not all.
    """
    what = "the data of `quorate.split_work`"
    if isinstance(iterable, Begun):
        return _compare_streams(iterable, gather, what)
    if is_sequence(iterable):
        return _compare_indexed(_Samples(iterable), gather, what)
    return _compare_indexed(_Samples(iterable.dataset, get_sampler(iterable)), gather, what)


class Selection(NamedTuple):
    """The samples of a loader, for workers that can compare only a few numbers.

    Args:
        contents: A checksum of the data set from which they are taken.
        keys: A checksum of their indices, in any order; 0 if they are all.
        share: Their share of that data set.
        is_random: Whether they differ at each read, so that `contents` tells nothing.
    """

    contents: int = 0
    keys: int = 0
    share: float = 1.0
    is_random: bool = False


def describe_selection(loader: DataLoader[Any], reads_whole: bool) -> Selection:
    """Describe a loader that may be within a pass; `reads_whole`: also if it has all samples of its data set."""
    sampler: Any = loader.sampler
    indices = sampler.indices if isinstance(sampler, SubsetRandomSampler) else sampler
    if not isinstance(indices, list | range | np.ndarray | Tensor):  # a second pass might disturb another sampler
        indices = None
    samples = _Samples(loader.dataset, indices)
    if not samples.size:
        return Selection()
    selection = Selection()
    if indices is not None or isinstance(loader.dataset, Subset):
        keys = sorted(set(map(compute_digest, samples.list_keys(_MOST_KEYS))))
        if len(keys) < min(samples.size, _MOST_KEYS):
            selection = Selection(keys=compute_digest(keys), share=len(keys) / samples.size)
    if not (reads_whole or selection.keys):
        return selection
    probes = _spread_probes(samples.size)
    first = samples.read(probes, describe_parts)
    is_random = any(samples.read(probes, describe_parts) != first for _ in range(2))
    return selection._replace(contents=compute_digest([samples.size, first]), is_random=is_random)


def require_no_overlap(variables: Mapping[str, Any], gather: Gather) -> None:
    """Compare the arrays and data sets of a loop over numbers, which picks its batches itself; all processes call this.

    Raises:
        QuorateError: If the processes have some samples of a variable in common, but not all.
    """
    own = {}
    for name, value in variables.items():
        kind = type(value)
        is_array = kind in (Tensor, np.ndarray) and value.ndim > 0 and not getattr(value, "requires_grad", False)
        if (is_array or kind in (Subset, TensorDataset)) and len(value) >= _SMALLEST:
            own[name] = _Samples(value)
        elif kind is DataLoader and has_indices(value) and not is_split(value):
            own[name] = _Samples(value.dataset, get_sampler(value))
    summaries = {}
    for name, samples in own.items():
        keys = samples.list_keys(_PROBES)
        summaries[name] = compute_digest([keys, samples.read(keys, describe_parts)])
    gathered = gather(summaries)
    for name in gathered[0]:
        found = [each.get(name) for each in gathered]
        if None not in found and not _are_equal(found):
            _compare_indexed(own[name], gather, f"`{name}`")


def require_same_numbering(variables: Mapping[str, Any], gather: Gather) -> None:
    """Compare the dictionaries that number texts, such as vocabularies; all processes call this.

    Raises:
        QuorateError: If the processes give the same texts different numbers.
    """
    own = {}
    for name, value in variables.items():
        is_dictionary = issubclass(type(value), dict)
        if is_dictionary and all(type(key) is str and type(each) is int for key, each in dict.items(value)):
            parts = (dict.keys(value), dict.values(value), dict.items(value))
            own[name] = [compute_digest(sorted(each)) for each in parts]
    first, *others = gather(own)
    for name, (*contents, numbering) in first.items():
        if any(name in each and each[name][:2] == contents and each[name][2] != numbering for each in others):
            raise QuorateError(
                f"`{name}` gives the same texts different numbers on different processes, so an input or a class would"
                " mean something else on each. Python orders a `set` of texts differently in each process",
                "number the texts in sorted order, as in `sorted(set(words))`",
            )
