"""Lazily read samples: data sets of `torch.utils.data`, with their transforms and collation.

Random transforms may use torch's, NumPy's and Python's global generators. These are seeded for each sample from the
run's seed, the step and the sample's position: a sample is the same in a simulation, on real workers and after a
resumption.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
    default_convert,
)

from quorate.core.errors import DataError
from quorate.core.global_generators import preserve_rng_state
from quorate.core.model_draws import preserve_others
from quorate.core.prng import Rand
from quorate.core.warning_kinds import SpeedLimit, issue_warning
from quorate.tasks.common.split_options import get_split_options
from quorate.tasks.data import CompactData, Data, to_device
from quorate.tasks.data.rows import TARGETS as TARGETS
from quorate.tasks.data.rows import (
    UnequalShapes,
    as_rows,
    collate_samples,
    describe_unused_columns,
    is_splits,
    select_split,
)
from quorate.tasks.data_gate import get_gate

if TYPE_CHECKING:
    from quorate.tasks.data.background_loading import BackgroundLoader

_GOLDEN, _SEEDS = 0x9E3779B97F4A7C15, (1 << 63) - 1  # neighbouring samples get distant seeds
_KEPT = 1 << 30  # bytes of evaluation batches that stay in memory
_MOST_ITERATED, _MOST_HELD = 10_000_000, 4 << 30  # samples and bytes of an iterable data set
_COMPARED = 64  # samples among which a short and a long one are looked for
_MOST_REPEATS = 16  # draws for each sample, after which a sampler is taken to be endless
_UNIFORM = (RandomSampler, SequentialSampler, DistributedSampler)
"""Samplers that draw each sample once in an epoch, as workers do."""
_TAKEN = "tensors or arrays as `(x, y)`, a data set of torch, or a DataLoader"


class WrongType(DataError):
    """A task's data have a type that can't be used as data."""


class Samples(Data):
    """A data set whose samples are read one by one, by `dataset[i]`, and collated to batches.

    Args:
        dataset: a map-style data set of (input, target) samples, or of mappings with the targets under `label`,
            `labels` or `y`.
        collate: function that collates a list of samples into a batch.
        key: (n,), integers: the owner of each sample, for natural partitions.
        workers: number of background processes that read training batches ahead, as a DataLoader's `num_workers`; the
            data set and `collate` must be picklable then.
        sampling_weights: (n,), in proportion to which samples are drawn; None: each is drawn once in an epoch.
        takes_lists: whether `dataset[[i, j, ...]]` returns a batch, to which `collate` is applied.

    Raises:
        DataError: if it has no length, or no sample.
    """

    in_memory: ClassVar[bool] = False
    dataset: Any
    collate: Callable[[list[Any]], Any]
    workers: int
    takes_lists: bool

    def __init__(
        self,
        dataset: Any,
        collate: Callable[[list[Any]], Any] = default_collate,
        key: Tensor | None = None,
        workers: int = 0,
        sampling_weights: Tensor | None = None,
        takes_lists: bool = False,
    ) -> None:
        """Wrap a map-style data set without reading samples; raise `DataError` if its length is 0 or unknown."""
        try:
            length = len(dataset)
        except TypeError as error:
            raise DataError(
                f"`{type(dataset).__name__}` has no length, so it can't be divided among workers",
                "implement `__len__`, which returns the number of samples",
            ) from error
        if not length:
            raise DataError(f"`{type(dataset).__name__}` holds no samples")
        values: dict[str, Any] = {"dataset": dataset, "collate": collate, "key": key, "workers": workers}
        values |= {"sampling_weights": sampling_weights, "takes_lists": takes_lists}
        for name, value in values.items():
            object.__setattr__(self, name, value)

    def __len__(self) -> int:
        return len(self.dataset)

    def __repr__(self) -> str:
        return f"Samples({type(self.dataset).__name__} of {len(self)})"

    __eq__ = object.__eq__
    __hash__ = object.__hash__

    @property
    def read_ahead(self) -> int:  # type: ignore[override]
        """The number of background processes."""
        return self.workers

    @property
    def x(self) -> Tensor:
        """Always raises `DataError`, because the inputs are not held in memory."""
        raise DataError(
            f"this needs all inputs in memory, but those of `{type(self.dataset).__name__}` are read one by one",
            "give `Data(x, y)` with tensors as the task's data",
        )

    @cached_property
    def y(self) -> Tensor:
        """All targets (n, ...), for partitions by label; each sample is read once if its labels are not known."""
        known = _known_targets(self.dataset)
        if known is not None:
            return known
        parts = torch.arange(len(self)).split(256)
        targets = [y.cpu() for part in parts for _, y in self._take_stackable(part, ("targets",))]
        if len({each.shape[1:] for each in targets}) > 1:
            raise UnequalShapes(
                f"this needs one class for each sample, but the targets of `{type(self.dataset).__name__}` are"
                " sequences of different lengths",
                'name = "iid" in [partition]',
            )
        found = torch.cat(targets)
        if (
            found.is_floating_point() and found.dim() > 1 and not self.takes_lists
        ):  # `collate` may mix samples, as mixup does
            own = [Reader(self.dataset, _collect_labels)(part, 0, ("targets",)) for part in parts]
            return found if any(each is None for each in own) else torch.cat(own)
        return found

    def to(self, device: torch.device | str) -> Samples:
        """Return a view of the same data set whose batches are moved to a device."""
        moved = Samples(self.dataset, self.collate, self.key, self.workers, self.sampling_weights, self.takes_lists)
        object.__setattr__(moved, "device", torch.device(device))
        return moved.set_origins(self.origins)

    def take(self, indices: Tensor, rand: Rand, stream: Sequence[str | int] = ()) -> tuple[Any, Any]:
        """Return the inputs and targets of a batch.

        Args:
            indices: (b,), positions in the data.
            rand: the run's random stream.
            stream: names that identify the batch's substream of `rand`, which seeds random transforms.

        Raises:
            DataError: if a batch is not a pair of inputs and targets.
        """
        loader: BackgroundLoader | None = self.__dict__.get("_loader")  # none before the first call of `expect`
        expected, batch = loader.take(indices, rand.seed, tuple(stream)) if loader else (False, None)
        if not expected:
            batch = Reader(self.dataset, self.collate, self.takes_lists)(indices, rand.seed, tuple(stream))
        x, y = inputs_and_targets(batch, type(self.dataset).__name__)
        return to_device(x, self.device), to_device(y, self.device)

    def digest(self) -> str | None:
        """Return None, because a digest would require reading all samples."""
        return None

    def expect(self, indices: Tensor, rand: Rand, stream: Sequence[str | int]) -> None:
        """Prefetch a batch in the background, for a later `take` with the same arguments."""
        if self._loader:
            self._loader.expect(indices, rand.seed, tuple(stream))

    @cached_property
    def _loader(self) -> BackgroundLoader | None:
        """The background loader; None if there are no workers, or if the samples can't be copied to other processes."""
        if not self.workers or get_gate() is not None:  # a site's gate does not hold in other processes
            return None
        from quorate.tasks.data.background_loading import BackgroundLoader

        try:
            return BackgroundLoader(Reader(self.dataset, self.collate, self.takes_lists), self.workers)
        except Exception as error:  # pickle has no common one
            reason = " ".join(str(error).split())[:200]
            issue_warning(
                SpeedLimit(
                    "samples are read without background processes, because the data set can't be"
                    f" sent to them: {reason}"
                ),
                stacklevel=2,
            )
            return None

    def batches(self, size: int) -> Iterator[tuple[Any, Any]]:
        """Yield all samples in their order, in batches of at most `size`; up to 1 GiB of them stay in memory."""
        kept: dict[tuple[int, int], list[tuple[Any, Any]]] = self.__dict__.setdefault("_kept", {})
        for part in torch.arange(len(self)).split(min(size, 256)):
            number = int(part[0]), len(part)
            found = kept.get(number)
            if found is None:
                found = self.take_for_evaluation(part)
                if _estimate_bytes(found) * (len(kept) + 1) <= _KEPT:
                    kept[number] = found
            yield from found

    def take_for_evaluation(self, indices: Tensor) -> list[tuple[Any, Any]]:
        """Return the samples at `indices` as a list of batches.

        There is one batch, or one per sample if the samples can't be stacked.
        """
        return self._take_stackable(indices, ("evaluation",))

    def _take_stackable(self, indices: Tensor, stream: Sequence[str]) -> list[tuple[Any, Any]]:
        try:
            return [self.take(indices, Rand(0), stream)]
        except UnequalShapes:
            return [self.take(index, Rand(0), stream) for index in indices.split(1)]

    def find_padding(self) -> float | None:
        """Return the value with which `collate` pads the targets of short samples; None if it does not pad."""
        if "_padding" not in self.__dict__:
            self.__dict__["_padding"] = self._detect_padding_value()
        found: float | None = self.__dict__["_padding"]
        return found

    def _detect_padding_value(self) -> float | None:
        """Detect the targets' padding value; None if there is none.

        It is found by collating a short sample alone and with a long one.
        """
        places = torch.linspace(0, len(self) - 1, min(len(self), _COMPARED), dtype=torch.float64).long()
        alone = [self.take(each, Rand(0), ("evaluation",))[1] for each in places.split(1)]
        sizes = torch.tensor([each.numel() for each in alone])
        short, long = int(sizes.argmin()), int(sizes.argmax())
        both = self.take_for_evaluation(places[[short, long]])
        if sizes[short] == sizes[long] or len(both) > 1:
            return None
        gains = Counter(both[0][1].flatten().tolist())
        gains.subtract([*alone[short].flatten().tolist(), *alone[long].flatten().tolist()])
        return float(gains.most_common(1)[0][0])


@dataclass
class Reader:
    """Reads and collates the samples of a batch, seeding random transforms for each sample.

    NumPy's and Python's generators are seeded only once a change of their states shows that samples or `collate` use
    them.
    """

    dataset: Any
    collate: Callable[[list[Any]], Any]
    takes_lists: bool = False
    seeds_others: bool = False

    def __call__(self, indices: Tensor, seed: int, stream: tuple[str | int, ...]) -> Any:
        """Read and collate the samples at `indices`, seeding the global random generators for each sample."""
        samples, base = [], Rand(seed).fold("samples", *stream).seed
        with _preserve_random_state() as used:
            for index in [indices.tolist()] if self.takes_lists else indices.tolist():
                first = index[0] if isinstance(index, list) else index
                own = (base + first * _GOLDEN) & _SEEDS
                torch.default_generator.manual_seed(own)
                if self.seeds_others:
                    np.random.seed(own & 0xFFFFFFFF)
                    random.seed(own)
                samples.append(self.dataset[index])
            batch = self.collate(samples[0]) if self.takes_lists else collate_samples(self.collate, samples)
            if self.seeds_others or not used():
                return batch
        self.seeds_others = True
        return self(indices, seed, stream)


def inputs_and_targets(batch: Any, source: str) -> tuple[Any, Any]:
    """Split a collated batch into inputs and targets.

    Args:
        batch: (inputs, targets), (input, input, ..., targets), or a mapping with the targets under a common name. One
            input is returned as it is, several as a tuple or a mapping. A single tensor is its own target, as
            autoencoders have it.
        source: the name of the batch's data set, for error messages.

    Raises:
        DataError: if it holds no targets.
    """
    if isinstance(batch, Mapping):
        name = next((each for each in TARGETS if each in batch), None)
        inputs = {each: value for each, value in batch.items() if each != name}
        if name is not None and inputs:
            return next(iter(inputs.values())) if len(inputs) == 1 else inputs, batch[name]
    elif isinstance(batch, tuple | list) and len(batch) >= 2:
        return batch[0] if len(batch) == 2 else tuple(batch[:-1]), batch[-1]
    elif isinstance(alone := batch[0] if isinstance(batch, tuple | list) and batch else batch, Tensor):
        return alone, alone
    if isinstance(batch, Mapping) and name is None and "input_ids" in batch:
        raise DataError(
            f"the rows of `{source}` have no `labels`: {_describe_type(batch)}",
            "rename their column to `labels`; for a causal language model, give"
            " DataLoader(rows, collate_fn=DataCollatorForLanguageModeling(tokenizer, mlm=False))",
        )
    what = "adds `labels`" if isinstance(batch, Mapping) else "returns (inputs, targets)"
    raise DataError(
        f"a batch must be (inputs, targets), but `{source}` gives {_describe_type(batch)}",
        f"give a DataLoader with a `collate_fn` that {what}",
    )


def convert_to_data(given: Any, what: str, notes: list[str] | None = None, *, uses_batch_size: bool = False) -> Data:
    """Convert a user's tensors, data set or DataLoader to a task's training or test `Data`.

    Args:
        what: "train" or "test", for errors.
        notes: output list for notes on how reading differs from a plain training loop.
        uses_batch_size: Whether the run takes its batch size from the DataLoader.

    Raises:
        DataError: if it can't be used.
    """
    if isinstance(given, Data):
        return given
    notes = [] if notes is None else notes
    if is_splits(given):
        split = select_split(given, what)
        notes += [] if split == what else [f"`{what}` is the split `{split}`"]
        given = given[split]
    found = _convert_source(as_rows(given), what)
    notes += _describe_reading(given, found, what, uses_batch_size)
    indices = _sampler_indices(given, what) if isinstance(given, DataLoader) else None
    object.__setattr__(found, "has_copies", indices is not None and _has_duplicate_indices(indices, len(given.dataset)))
    return found


def _describe_reading(given: Any, found: Data, what: str, uses_batch_size: bool) -> list[str]:
    """Return notes on how reading these data differs from a plain training loop, e.g. ignored DataLoader options."""
    notes, loader = list[str](), given if isinstance(given, DataLoader) else None
    if isinstance(given if loader is None else loader.dataset, IterableDataset):
        notes.append(
            f"`{what}` is an iterable data set: its {len(found):,} samples were read once, and are held in memory;"
            " random transforms are not drawn again"
        )
    if loader is not None and what == "train":
        unused = [f"batch_size={loader.batch_size}"] if (loader.batch_size or 1) > 1 else []
        unused += ["shuffle=False"] if isinstance(loader.sampler, SequentialSampler) and unused else []
        unused += ["drop_last=True"] if loader.drop_last else []
        if (own := _find_own_sampler(loader)) is not None:
            notes.append(f"the {type(own).__name__} of `train` decides which samples are used, but not their order")
        if uses_batch_size:
            ignored = f"; not used: {', '.join(unused[1:])}" if unused[1:] else ""
            notes.append(
                f"each worker takes batches of {loader.batch_size}, the DataLoader's batch size, in a new random order"
                f" in each epoch{ignored}"
            )
        elif unused:
            notes.append(
                f"ignored options of the DataLoader of `train`: {', '.join(unused)}. `batch` in [program] sets a"
                " worker's batch size, and samples are reshuffled in each epoch"
            )
    elif loader is not None and loader.drop_last and len(found) % (loader.batch_size or 1):
        notes.append(
            f"ignored option of the DataLoader of `{what}`: drop_last=True. All {len(found):,} samples are evaluated"
        )
    if isinstance(found, Samples) and (columns := describe_unused_columns(found.dataset, found.collate)):
        notes.append(f"`{what}`: {columns}")
    return notes


def _has_duplicate_indices(indices: Sequence[Any], length: int) -> bool:
    """Return whether the indices, or lists of indices, into a data set of size `length` name any sample twice."""
    parts = (each if isinstance(each, list | tuple) else [each] for each in indices)
    named = [int(each) % length if _is_number(each) else each for part in parts for each in part]
    return len(set(named)) < len(named)


def _sampler_indices(loader: DataLoader[Any], what: str) -> Sequence[Any] | None:
    """Return the indices to which a loader's sampler is limited; None if it draws from the whole data set.

    Raises:
        DataError: if it draws training samples in a way that workers can't.
    """
    sampler = _find_sampler(loader)
    if isinstance(sampler, SubsetRandomSampler):
        return sampler.indices
    if isinstance(sampler, list | tuple | range) and sampler is not loader.batch_sampler:
        return sampler
    own = _find_own_sampler(loader)
    return None if own is None else _try_sampler(loader, own, what)


def _find_sampler(loader: DataLoader[Any]) -> Any:
    """Return what chooses a loader's indices, one at a time or in lists."""
    batches = loader.sampler if isinstance(loader.sampler, BatchSampler) else loader.batch_sampler
    if batches is None:
        return loader.sampler
    return batches.sampler if type(batches) is BatchSampler else batches


def _has_weights(sampler: Any, data: Any) -> bool:
    """Return whether a sampler draws with replacement by one weight for each sample, as workers can."""
    return type(sampler) is WeightedRandomSampler and sampler.replacement and len(sampler.weights) == len(data)


def _find_own_sampler(loader: DataLoader[Any]) -> Any:
    """Return a loader's sampler if only a trial shows what it draws; otherwise None."""
    if isinstance(loader.dataset, IterableDataset) or get_split_options().before_0_10:  # which ignored such samplers
        return None
    sampler = _find_sampler(loader)
    is_known = type(sampler) in _UNIFORM or isinstance(sampler, SubsetRandomSampler)
    return None if is_known or _has_weights(sampler, loader.dataset) else sampler


def _try_sampler(loader: DataLoader[Any], sampler: Any, what: str) -> list[Any] | None:
    """Draw two epochs, and return their indices if they are the same; see `_sampler_indices`."""
    length = len(loader.dataset)  # type: ignore[arg-type]
    epochs, largest_batch = list[Counter[Any]](), 1
    with _preserve_random_state():
        for epoch in (1, 0):
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(epoch)
            drawn = list[Any]()
            for item in sampler:
                batch = item.reshape(-1).tolist() if isinstance(item, Tensor | np.ndarray) else item
                batch = batch if isinstance(batch, list | tuple) else [batch]
                drawn += [int(each) if _is_number(each) else each for each in batch]
                largest_batch = max(largest_batch, len(batch))
                if len(drawn) >= _MOST_REPEATS * length:  # it may never end
                    break
            epochs.append(Counter(drawn[: _MOST_REPEATS * length]))
    first, second = epochs
    is_even = len(set(first.values())) == 1 and all(type(each) is int for each in first)
    if is_even and len(first) == length:
        return None
    if first == second and 0 < first.total() < _MOST_REPEATS * length:
        return sorted(first.elements())
    if what != "train" or (is_even and len(first) > length - largest_batch):  # as with `drop_last`
        return None
    raise DataError(
        f"the {type(sampler).__name__} of `train` draws other samples in each epoch, which workers can't reproduce",
        "give the loader sampler=WeightedRandomSampler(weights, len(weights)) with each sample's weight, or"
        " shuffle=True",
    )


def _convert_source(given: Any, what: str) -> Data:
    """Convert a DataLoader, a data set or a pair of tensors to `Data`."""
    collate, workers, weights, takes_lists = default_collate, 0, None, False
    if isinstance(given, DataLoader):
        collate, workers = given.collate_fn or default_collate, given.num_workers
        makes_batches, takes_lists = given.batch_sampler is None, _gives_lists(given)
        given, weights = _resolve_sampler(given, what)
        if makes_batches and not takes_lists:  # `collate` is for each item
            if isinstance(given, IterableDataset) or _batch_length(_peek_first_item(given, collate)) is not None:
                given, collate = _unbatch_items(map(collate, _materialize_items(given, what))), default_collate
            else:
                collate = partial(_convert_and_collate, collate)
    if type(given) is TensorDataset and collate in (default_collate, default_convert) and len(given.tensors) <= 2:
        return Data(given.tensors[0], given.tensors[-1], None, weights)
    if isinstance(given, IterableDataset):
        return Samples(_materialize_items(given, what), collate)
    if isinstance(given, tuple) and len(given) == 2 and not isinstance(given[0], tuple):
        return Data(*given)
    if isinstance(given, Dataset | Sequence) or (hasattr(given, "__getitem__") and hasattr(given, "__len__")):
        if hasattr(given, "columns") or isinstance(given, Tensor | np.ndarray | str | Mapping):
            raise WrongType(f"`{what}` is {_describe_type(given)} without targets", f"give {_TAKEN}")
        return Samples(given, collate, None, workers, weights, takes_lists)
    raise WrongType(f"`{what}` is {_describe_type(given)}", f"give {_TAKEN}")


def subset(data: Data, kept: Tensor) -> Data:
    """Return the data restricted to the samples at the indices `kept` (k,)."""
    key, weights = (None if each is None else each[kept] for each in (data.key, data.sampling_weights))
    if isinstance(data, Samples):
        part = Subset(data.dataset, kept.tolist())
        found: Data = Samples(part, data.collate, key, data.workers, weights, data.takes_lists)
    elif data._is_ragged:
        from quorate.tasks.data.token_rows import TokenRows  # which only texts need

        assert isinstance(data, TokenRows)
        found = TokenRows(data.texts[kept], data.y[kept], data.width)
    elif isinstance(data, CompactData):
        found = CompactData(data.x[kept], data.y[kept], key, weights, data.weight)
    else:
        found = Data(data.x[kept], data.y[kept], key, weights)
        object.__setattr__(found, "columns", data.columns)
    object.__setattr__(found, "has_copies", data.has_copies)
    return found.set_origins(data.origins, kept)


def _materialize_items(data: Any, what: str) -> list[Any]:
    """Read all items of a data set into a list; raise `DataError` if they exceed the count or memory limit."""
    items = data if isinstance(data, IterableDataset) else (data[place] for place in range(len(data)))
    found, size = list[Any](), 0
    for item in items:
        if len(found) % 64 == 63:
            size += 64 * _estimate_bytes(item)
        if len(found) == _MOST_ITERATED or size > _MOST_HELD:
            most = f"{_MOST_HELD >> 30} GiB" if size > _MOST_HELD else f"{_MOST_ITERATED:,} samples"
            raise DataError(
                f"`{what}` is an iterable data set of more than {most}, too many to divide",
                "give a map-style data set, with `__len__` and `__getitem__`; for Hugging Face, leave out"
                " `streaming=True`",
            )
        found.append(item)
    return found


def _gives_lists(loader: DataLoader[Any]) -> bool:
    """Return whether a loader's sampler yields lists of indices, so that the data set returns a whole batch at once."""
    if loader.batch_sampler is not None or isinstance(loader.dataset, IterableDataset):
        return False
    with _preserve_random_state():
        return isinstance(next(iter(loader.sampler), None), list | tuple)


def _peek_first_item(data: Any, convert: Callable[[Any], Any]) -> Any:
    """Return `convert(data[0])` without changing the global random state; None for an empty data set."""
    with _preserve_random_state():
        return convert(data[0]) if len(data) else None


def _convert_and_collate(convert: Callable[[Any], Any], samples: list[Any]) -> Any:
    """Apply `convert` to each sample, and collate the results with torch's default."""
    return default_collate([convert(sample) for sample in samples])


def _batch_length(item: Any) -> int | None:
    """Return the number of samples in a batch; None for a single sample, whose parts have no common length."""
    parts = item.values() if isinstance(item, Mapping) else item if isinstance(item, tuple | list) else [item]
    lengths = {len(part) if isinstance(part, Tensor) and part.dim() else None for part in parts}
    return lengths.pop() if len(lengths) == 1 else None


def _unbatch_items(items: Iterable[Any]) -> list[Any]:
    """Return the individual samples of a loader with `batch_size=None`, whose items may already be batches."""
    samples = list[Any]()
    for item in items:
        length = _batch_length(item)
        if length is None:
            samples.append(item)
        elif isinstance(item, Mapping):
            samples += [dict(zip(item, row, strict=True)) for row in zip(*item.values(), strict=True)]
        else:
            samples += zip(*item, strict=True) if isinstance(item, tuple | list) else item
    return samples


def _resolve_sampler(loader: DataLoader[Any], what: str) -> tuple[Any, Tensor | None]:
    """Return the part of a loader's data set that its sampler draws from, and the sampling weights.

    The weights are None if sampling is uniform.
    """
    data = loader.dataset
    if isinstance(data, IterableDataset):
        return data, None
    if (chosen := _sampler_indices(loader, what)) is not None:
        if type(data) is TensorDataset:
            return TensorDataset(*(each[torch.as_tensor(chosen)] for each in data.tensors)), None
        return Subset(data, chosen), None
    sampler = _find_sampler(loader)
    return data, sampler.weights if what == "train" and _has_weights(sampler, data) else None


def _collect_labels(samples: list[Any]) -> Tensor | None:
    """Return the integer class labels (n,) of uncollated samples; None if they have none."""
    labels = [torch.as_tensor(each[-1]) for each in samples if isinstance(each, tuple | list) and _is_number(each[-1])]
    whole = len(labels) == len(samples) and not any(each.dim() or each.is_floating_point() for each in labels)
    return torch.stack(labels).long().cpu() if whole else None


def _is_number(value: Any) -> bool:
    """Return whether a value is a Python number, a NumPy scalar or a tensor of any shape."""
    return isinstance(value, int | float | Tensor | np.generic)


def _known_targets(dataset: Any) -> Tensor | None:
    """Return the labels from a data set's `targets` attribute, as in torchvision, without reading samples; or None."""
    if isinstance(dataset, Subset):
        of_all = _known_targets(dataset.dataset)
        return None if of_all is None else of_all[torch.as_tensor(dataset.indices)]
    targets = getattr(dataset, "targets", None)
    if targets is None or getattr(dataset, "target_transform", None) is not None:
        return None
    try:
        found = torch.as_tensor(targets).cpu()
    except (TypeError, ValueError, RuntimeError):
        return None
    return found if found.dim() == 1 and len(found) == len(dataset) else None


@contextmanager
def _preserve_random_state() -> Iterator[Callable[[], bool]]:
    """Restore the states of the global random generators when the context exits.

    Yields:
        A function that returns whether NumPy's or Python's generator has been used since entry.
    """
    with preserve_rng_state("cpu"), preserve_others() as has_drawn:
        yield has_drawn


def _estimate_bytes(value: Any) -> int:
    """Estimate the memory of a nested sample or batch, in bytes."""
    if isinstance(value, Tensor):
        return value.numel() * value.element_size()
    if isinstance(value, np.ndarray | str):
        return len(value) if isinstance(value, str) else value.nbytes
    if isinstance(value, list) and value and isinstance(value[0], int | float):
        return 32 * len(value)  # Python's numbers are objects
    parts = value.values() if isinstance(value, Mapping) else value if isinstance(value, tuple | list) else ()
    return sum(map(_estimate_bytes, parts))


def _describe_type(value: Any) -> str:
    """Describe a value's type for an error message, with its keys or length."""
    if isinstance(value, Mapping):
        return f"a mapping of {', '.join(map(str, value))}"
    size = f" of {len(value)}" if isinstance(value, tuple | list) else ""
    return f"a {type(value).__name__}{size}"
