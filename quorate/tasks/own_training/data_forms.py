"""Gives a client its samples in the form in which the user supplied the data: DataLoader, data set or two tensors."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import torch
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
)

from quorate.core.errors import DataError
from quorate.core.global_generators import RandomState
from quorate.tasks.data import Data
from quorate.tasks.data.rows import collate_samples
from quorate.tasks.data.samples import Samples, WrongType, inputs_and_targets
from quorate.tasks.data_gate import get_gate

_COPIED = ("batch_size", "drop_last", "pin_memory")
_OF_WORKERS = ("num_workers", "worker_init_fn", "timeout", "prefetch_factor", "multiprocessing_context")
_SAMPLERS = (SequentialSampler, RandomSampler, SubsetRandomSampler, WeightedRandomSampler)
_BUILD_IT = "give the data set to `own_training`, and build the DataLoader in your function"


@dataclass(frozen=True)
class DataForm:
    """The form in which the user's code expects its data.

    Args:
        kind: Whether the data are a DataLoader, a data set or a pair of tensors.
        options: The DataLoader's keyword arguments.
        shuffle: Whether a loader draws samples in a random order.
        replacement: Whether it draws them with replacement.
        share: The number of samples that the loader draws in an epoch, as a multiple of the data set's size.
        has_targets: Whether Quorate can tell inputs and targets apart.
    """

    kind: Literal["loader", "dataset", "tensors"] = "tensors"
    options: Mapping[str, Any] = field(default_factory=dict)
    shuffle: bool = False
    replacement: bool = False
    share: float = 1.0
    has_targets: bool = True

    def for_evaluation(self) -> DataForm:
        """Return the form that yields each sample once, in order."""
        return replace(self, options={**self.options, "drop_last": False}, shuffle=False)

    def select(self, data: Data, positions: Tensor) -> Any:
        """Return the samples at the indices (n,) in this form: as copied tensors, a data set, or a new DataLoader."""
        if isinstance(data, Samples):
            dataset = _select_samples(data.dataset, positions.tolist())
            collate = data.collate.collate if isinstance(data.collate, _WithTargets) else data.collate
        else:
            dataset, collate = TensorDataset(data.x[positions], data.y[positions]), default_collate
        if self.kind == "tensors" and isinstance(dataset, TensorDataset):
            return dataset.tensors
        if self.kind != "loader":
            return dataset
        options, count = dict(self.options), max(1, round(self.share * len(positions)))
        if get_gate() is not None:  # a site's gate does not hold in other processes
            options = {name: each for name, each in options.items() if name not in _OF_WORKERS}
        if self.shuffle and data.sampling_weights is not None:
            weights = data.sampling_weights[positions].tolist()
            options["sampler"] = WeightedRandomSampler(weights, count, self.replacement)
        elif self.shuffle:
            options["sampler"] = RandomSampler(dataset, self.replacement, count)
        return DataLoader(dataset, collate_fn=collate, **options)


def _select_samples(dataset: Any, positions: list[int]) -> Any:
    """Return some samples: of a `datasets.Dataset` in the same type, and otherwise as a `Subset`."""
    whole = dataset
    rows = positions
    while type(whole) is Subset:
        rows = [int(whole.indices[each]) for each in rows]
        whole = whole.dataset
    table_type: Any = getattr(sys.modules.get("datasets"), "Dataset", ())
    if isinstance(whole, table_type):
        return whole.select(rows, keep_in_memory=True)
    return Subset(dataset, positions)


@dataclass(frozen=True)
class _WithTargets:
    """A collate function that adds all-zero targets to batches that have none, for Quorate's internal use."""

    collate: Callable[[list[Any]], Any]

    def __call__(self, samples: list[Any]) -> tuple[Any, Tensor]:
        """Collate the samples, and return the batch with all-zero placeholder targets."""
        targets = torch.zeros(len(samples), dtype=torch.int64)
        try:
            return self.collate(samples), targets
        except (RuntimeError, TypeError, KeyError):
            if self.collate is not default_collate:
                raise
            return samples, targets  # only the user's code knows how to stack them


def read_data(given: Any, what: str) -> tuple[Data, DataForm]:
    """Return the user's data as samples that can be divided among clients, and their form.

    Args:
        what: "train" or "test"; test data may be None.

    Raises:
        DataError: If a client's part can't be given in the same form.
    """
    if given is None and what == "test":
        return Data(torch.empty(0), torch.empty(0, dtype=torch.int64)), DataForm()
    if isinstance(given, Data):
        return given, DataForm("tensors" if given.in_memory else "dataset")
    if isinstance(given, tuple) and len(given) == 2 and not isinstance(given[0], tuple):
        return Data(*given), DataForm()
    dataset, collate, weights, form = given, default_collate, None, DataForm("dataset")
    if isinstance(given, DataLoader) and not isinstance(dataset := given.dataset, IterableDataset):
        form, collate, sampler = _read_form(given, what), given.collate_fn, given.sampler
        if isinstance(sampler, SubsetRandomSampler):
            dataset = Subset(dataset, [int(each) for each in sampler.indices])
        weights = sampler.weights if isinstance(sampler, WeightedRandomSampler) else None
    _require_dataset(dataset, what)
    if type(dataset) is TensorDataset and len(dataset.tensors) == 2 and collate is default_collate:
        return Data(dataset.tensors[0], dataset.tensors[1], None, weights), form
    samples = Samples(dataset, collate, None, 0, weights)
    if _has_targets(dataset, collate):
        return samples, form
    return Samples(dataset, _WithTargets(collate), None, 0, weights), replace(form, has_targets=False)


def _require_dataset(dataset: Any, what: str) -> None:
    """Raise `WrongType` unless the value is a single map-style data set."""
    if isinstance(dataset, IterableDataset):
        raise WrongType(
            f"`{what}` is an iterable data set, whose samples can't be counted or divided among clients",
            "give a data set with `__len__` and `__getitem__`",
        )
    is_several = isinstance(dataset, list | tuple) and any(isinstance(each, DataLoader) for each in dataset[:1])
    if is_several or isinstance(dataset, str | Mapping) or not hasattr(dataset, "__getitem__"):
        raise WrongType(
            f"`{what}` is a `{type(dataset).__name__}`", "give one DataLoader, one data set, or tensors as `(x, y)`"
        )


def _read_form(loader: DataLoader[Any], what: str) -> DataForm:
    """Return a DataLoader's `DataForm`, without its generator, which would couple the clients of a simulation."""
    sampler: Any = loader.sampler
    if type(loader).__iter__ is not DataLoader.__iter__:
        obstacle = f"is a `{type(loader).__name__}` with an `__iter__` of its own"
    elif type(loader.batch_sampler) is not BatchSampler or loader.batch_size is None:
        obstacle = "has no `batch_size`"
    elif type(sampler) not in _SAMPLERS:
        obstacle = f"has a `{type(sampler).__name__}`"
    else:
        options = {name: getattr(loader, name) for name in (*_COPIED, *_OF_WORKERS)}
        share = len(sampler) / max(1, len(loader.dataset)) if hasattr(sampler, "num_samples") else 1.0  # type: ignore[arg-type]
        shuffle = not isinstance(sampler, SequentialSampler)
        return DataForm("loader", options, shuffle, getattr(sampler, "replacement", False), share)
    raise WrongType(f"the DataLoader of `{what}` {obstacle}, so it can't be built for a client's samples", _BUILD_IT)


def _has_targets(dataset: Any, collate: Callable[[list[Any]], Any]) -> bool:
    """Return whether the first sample collates to a batch with targets; True if it can't be read, which fails later."""
    before = RandomState()
    try:
        try:
            sample = dataset[0]
        except Exception:
            return True
        if collate is default_collate:
            collate_samples(collate, [sample])  # which refuses nested lists of unequal lengths
        return isinstance(inputs_and_targets(collate([sample]), "")[1], Tensor)
    except (DataError, TypeError, ValueError):  # torch's own collate function knows only some types
        return False
    finally:
        before.restore()
