"""Draws a party's batches by Poisson sampling, for which epsilon is computed, and collates each person alone."""

from __future__ import annotations

import os
import random
import secrets
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset, default_collate

from quorate.core.errors import QuorateError
from quorate.core.global_generators import RandomState, seed_all_temporarily, set_seed
from quorate.core.torch_internals import TWISTER_WORDS, set_twister_words
from quorate.loops.privacy.gradients.trees import Path, replace, walk
from quorate.loops.script.outer_state import OuterState, StateChanged, keep_states
from quorate.loops.work.loaders import has_indices
from quorate.privacy.differential.randomness import uniform

LOADER = "iterate over `quorate.split_work(DataLoader(dataset, batch_size=...))`, and use each batch for one loss"
_FEWEST_SHOWN = 2  # many scripts fail on fewer rows
_EXAMPLES = 16


class Draw(NamedTuple):
    """The people (c,) of a batch.

    Args:
        rows: The indices of each person's rows.
        shown: The indices of the rows that the script gets.
        copies: How often a person's only row is in their own batch.
    """

    people: NDArray[np.int64]
    rows: Sequence[Sequence[int]]
    shown: Sequence[int]
    copies: int

    @property
    def indices(self) -> list[int]:
        """Those of all drawn rows."""
        return [row for each in self.rows for row in each]


class Group(NamedTuple):
    """Some people (c,) whose batches have the same shapes.

    Args:
        rows: Those in each person's batch.
        tensors: The batches' tensors (c, ...), by their paths.
        others: Each batch's other leaves; empty if there are none.
    """

    people: NDArray[np.int64]
    rows: int
    tensors: dict[Path, Tensor]
    others: Sequence[dict[Path, Any]]

    def take(self, place: int) -> dict[Path, Any]:
        """Return the leaves of one person's batch."""
        tensors = {path: each[place].clone() for path, each in self.tensors.items()}
        return tensors | (self.others[place] if self.others else {})


class Batch(NamedTuple):
    """A loaded draw.

    Args:
        shown: What the script gets.
        sentinel: The leaves of `SentinelRows`, collated after all others.
    """

    draw: Draw
    shown: Any
    groups: list[Group]
    sentinel: dict[Path, Any]
    collator: Collator

    @property
    def shows_drawn(self) -> bool:
        """Whether the script gets exactly the drawn rows."""
        return self.draw.shown == self.draw.indices

    def list_examples(self) -> Sequence[Sequence[int]]:
        """Return the rows of some people; single ones if too few people were drawn."""
        rows = self.draw.rows
        if len(rows) >= _EXAMPLES:
            return rows
        return [[each] for each in dict.fromkeys([*self.draw.indices, *self.draw.shown])]


@contextmanager
def draw_secretly(device: torch.device) -> Iterator[None]:
    """Seed the global generators from the system's within this context.

    With the script's seed, one more person would shift the dropout and the augmentation of all others in a known way.
    """
    before = RandomState(device)
    try:
        set_seed(secrets.randbits(63), device)
        words = np.frombuffer(os.urandom(4 * TWISTER_WORDS), np.uint32)  # a CPU's generator takes 32 bits of a seed
        set_twister_words(torch.default_generator, torch.from_numpy(words.astype(np.int64)))
        np.random.seed(np.frombuffer(os.urandom(32), np.uint32))
        random.seed(secrets.randbits(256))
        yield
    finally:
        before.restore()


@contextmanager
def keep_variables(states: Sequence[OuterState]) -> Iterator[None]:
    """Enter `keep_states`, and refuse a state that was not known in time."""
    try:
        with keep_states(states):
            yield
    except StateChanged:
        raise QuorateError(
            "for one person alone, the model or the collate function has changed a variable that whole batches leave"
            " as it is. Through it, one row could change the gradients of the other rows",
            "write to no global variable there, and to no object outside the module",
        ) from None


def _copy_containers(rows: Sequence[Any]) -> Any:
    """Return rows that a collate function may take apart."""
    return replace(list(rows), lambda each: each, lambda _: False)


def select(tensor: Tensor, places: Tensor) -> Tensor:
    """Return `tensor[places]`, but faster than PyTorch's indexing."""
    return torch.unflatten(tensor.index_select(0, places.flatten().to(tensor.device)), 0, places.shape)


def _stack_tensors(dataset: Any, indices: Sequence[int]) -> list[Tensor] | None:
    """Return what `default_collate` makes of some rows of a `TensorDataset`; None for other data sets."""
    while type(dataset) is Subset:
        indices = [int(dataset.indices[each]) for each in indices]
        dataset = dataset.dataset
    if type(dataset) is not TensorDataset:
        return None
    places = torch.from_numpy(np.array(indices, np.int64) % len(dataset))
    return [select(each, places) for each in dataset.tensors]


class SentinelRows(NamedTuple):
    """The rows of one person, which each step of a run collates again, to find a state; see `Sentinel`.

    Args:
        first: For each number of copies, their leaves from before the collate function saw any other row.
    """

    rows: Sequence[Any]
    first: dict[int, dict[Path, Any]]


class Collator(Dataset[Any]):
    """A data set of draws, which the script's data set and collate function load."""

    def __init__(self, loader: DataLoader[Any], sentinel: SentinelRows) -> None:
        self._dataset = loader.dataset
        self._collate: Callable[[Any], Any] = loader.collate_fn
        self.sentinel = sentinel
        self._variables = OuterState([self._collate])

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the variables, since a loader's new process has its own."""
        return {name: each for name, each in vars(self).items() if name != "_variables"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._variables = OuterState([self._collate])

    def serves(self, loader: DataLoader[Any]) -> bool:
        """Return whether a loader has this data set and this collate function."""
        return loader.dataset is self._dataset and loader.collate_fn == self._collate

    @property
    def is_plain(self) -> bool:
        """Whether a batch has only tensors, whose sizes follow from the number of rows."""
        leaves = self.sentinel.first[1].values()
        return self._collate is default_collate and all(isinstance(each, Tensor) for each in leaves)

    def __getattr__(self, name: str) -> Any:
        """Show the script's data set to its `worker_init_fn`."""
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._dataset, name)

    def read(self, indices: Sequence[int]) -> list[Any]:
        """Return some rows. Each is read alone, since a data set may pad the rows that it gives together."""
        return [self._dataset[each] for each in indices]

    @staticmethod
    def repeat(rows: Sequence[Any], copies: int) -> list[Any]:
        """Return the rows of a person's batch."""
        return list(rows) * (copies if len(rows) == 1 else 1)

    def collate_leaves(self, rows: Sequence[Any]) -> dict[Path, Any]:
        """Return the leaves of the batch of some rows."""
        return dict(walk(self._collate(_copy_containers(rows))))

    def collate_sentinel(self, copies: int) -> dict[Path, Any]:
        """Return the leaves of the sentinel, always with the same random numbers."""
        with seed_all_temporarily(0):
            leaves = self.collate_leaves(self.repeat(self.sentinel.rows, copies))
        return {path: each.clone() if isinstance(each, Tensor) else each for path, each in leaves.items()}

    def __getitem__(self, draw: Any) -> tuple[Any, list[Group], dict[Path, Any]]:
        shown = _stack_tensors(self._dataset, draw.shown) if self._collate is default_collate else None
        if shown is None:
            with draw_secretly(torch.device("cpu")):
                shown, groups = self._collate_rows(draw)
        else:
            indices = draw.indices
            stacked = shown if indices == draw.shown else _stack_tensors(self._dataset, indices)
            groups = self._cut(draw, dict(walk(stacked)))
        return shown, groups, self.collate_sentinel(draw.copies)

    def _collate_rows(self, draw: Draw) -> tuple[Any, list[Group]]:
        """Return the script's batch, and the people's."""
        indices = draw.indices
        wanted = list(dict.fromkeys([*indices, *draw.shown]))
        rows = dict(zip(wanted, self.read(wanted), strict=True))
        if self._collate is not default_collate:
            shown = self._collate(_copy_containers([rows[each] for each in draw.shown]))
            with keep_variables([self._variables]):
                return shown, self._collate_each(draw, rows)
        shown = default_collate([rows[each] for each in draw.shown])
        stacked = shown if indices == draw.shown or not indices else default_collate([rows[i] for i in indices])
        leaves = dict(walk(stacked))
        are_tensors = all(isinstance(each, Tensor) for each in leaves.values())
        return shown, self._cut(draw, leaves) if are_tensors else self._collate_each(draw, rows)

    def load(self, draw: Draw) -> Batch:
        """Load a draw in this process."""
        return Batch(draw, *self[draw], self)

    @staticmethod
    def _cut(draw: Draw, stacked: dict[Path, Tensor]) -> list[Group]:
        """Return the groups of rows that PyTorch's own collate function has stacked, which changes none of them."""
        counts = np.fromiter(map(len, draw.rows), np.int64, len(draw.rows))
        starts = np.cumsum(counts) - counts
        groups = []
        for count in np.unique(counts).tolist():
            offsets = np.array(Collator.repeat(range(count), draw.copies))
            places = torch.from_numpy(starts[counts == count, None] + offsets)
            tensors = {path: select(each, places) for path, each in stacked.items()}
            groups.append(Group(draw.people[counts == count], len(offsets), tensors, ()))
        return groups

    def _collate_each(self, draw: Draw, rows: dict[int, Any]) -> list[Group]:
        alike = defaultdict(list)
        for person, indices in zip(draw.people.tolist(), draw.rows, strict=True):
            own = self.repeat([rows[each] for each in indices], draw.copies)
            self._variables.reset()
            leaves = self.collate_leaves(own)
            shapes = tuple((path, each.shape, each.dtype) for path, each in leaves.items() if isinstance(each, Tensor))
            alike[len(own), shapes].append((person, leaves))
        groups = []
        for (count, shapes), members in alike.items():
            tensors = {path: torch.stack([leaves.pop(path) for _, leaves in members]) for path, *_ in shapes}
            people, others = zip(*members, strict=True)
            groups.append(Group(np.array(people), count, tensors, others))
        return groups


def read_batch_size(loader: Any, rows: int) -> int:
    """Return the batch size of a loader whose batches can be drawn anew, or raise a `QuorateError`."""
    if type(loader).__iter__ is not DataLoader.__iter__ or not has_indices(loader) or not loader.batch_size:
        raise QuorateError(
            f"with `privacy`, Quorate draws the batches, but it can't choose the rows of this"
            f" `{type(loader).__name__}`",
            LOADER,
        )
    if len(loader.dataset) != rows or sorted(map(int, loader.sampler)) != list(range(rows)):
        raise QuorateError(
            f"with `privacy`, each of the {rows:,} rows of `samples` is drawn equally often, but the loader has"
            f" {len(loader.dataset):,} rows, or a sampler that prefers some",
            "pass `samples=len(dataset)`, and leave out the sampler; to select rows, use `torch.utils.data.Subset`",
        )
    return int(loader.batch_size)


def _keep(loaded: Any) -> Any:
    return loaded


class Progress(Protocol):
    """What the steps so far mean for the next draws; see `ClippedSum`."""

    copies: int
    used: int


class Sampler:
    """Draws the batches of one run, in each of which each person is with the same probability.

    Args:
        people: The number of each row's person, counted from 0.
    """

    def __init__(self, people: Sequence[int], progress: Progress) -> None:
        self._rows: list[list[int]] = [[] for _ in range(max(people) + 1)]
        for row, person in enumerate(people):
            self._rows[person].append(row)
        self._count = len(people)
        self._progress = progress
        self._collator: Collator | None = None
        self._halves: list[list[int]] = []

    def _list_half(self, number: int) -> list[int]:
        """Return the rows of one of two random halves of the people."""
        if not self._halves:
            order = np.argsort(uniform(len(self._rows), os.urandom)).tolist()
            self._halves = [[row for each in order[half::2] or order for row in self._rows[each]] for half in (0, 1)]
        return self._halves[number]

    def _draw(self, rate: float, is_first: bool, is_plain: bool) -> Draw:
        # Sampling lowers epsilon only while it is secret, so the script's seed must not decide it.
        people = np.flatnonzero(uniform(len(self._rows), os.urandom) <= rate)
        rows = [self._rows[each] for each in people.tolist()]
        shown = [row for each in rows for row in each]
        # The run keeps the numbers of its first loss, so these must not depend on how many rows were drawn.
        usual = max(_FEWEST_SHOWN, round(rate * self._count))
        if not is_plain and self._progress.used < 2:  # nor on any one person; see `ClippedSum._may_hold_rows`
            half = self._list_half(0 if is_first else 1)
            return Draw(people, rows, [secrets.choice(half) for _ in range(usual)], self._progress.copies)
        size = usual if is_first else max(_FEWEST_SHOWN, len(shown))
        shown = shown[:size] + [secrets.randbelow(self._count) for _ in range(size - len(shown))]
        return Draw(people, rows, shown, self._progress.copies)

    def _make_collator(self, loader: DataLoader[Any]) -> Collator:
        if self._collator is None:
            sentinel = SentinelRows([loader.dataset[each] for each in self._rows[0]], {})
            self._collator = Collator(loader, sentinel)
            sentinel.first.update({copies: self._collator.collate_sentinel(copies) for copies in (1, 2)})
        elif not self._collator.serves(loader):
            self._collator = Collator(loader, self._collator.sentinel)
        return self._collator

    def draw(self, loader: DataLoader[Any], rate: float) -> Iterator[Batch]:
        """Yield batches without end."""
        collator = self._make_collator(loader)
        is_plain = collator.is_plain
        draws: list[Draw] = []  # a loader's processes load ahead

        def list_draws() -> Iterator[Draw]:
            draws.append(self._draw(rate, not self._progress.used, is_plain))
            while True:
                yield draws[-1]
                draws.append(self._draw(rate, False, is_plain))

        names = ("num_workers", "timeout", "worker_init_fn", "multiprocessing_context", "prefetch_factor")
        options = {name: getattr(loader, name) for name in names}
        generator = torch.Generator().manual_seed(secrets.randbits(63))
        own = DataLoader(collator, None, sampler=list_draws(), collate_fn=_keep, generator=generator, **options)
        for shown, groups, sentinel in own:
            yield Batch(draws.pop(0), shown, groups, sentinel, collator)
