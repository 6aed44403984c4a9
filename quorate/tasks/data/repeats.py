"""Finds samples that occur several times in a task's data, as after oversampling."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from quorate.core.prng import Rand
from quorate.tasks.data import Data

_MOST_READ = 512  # samples that are compared, if they are read one by one


def has_repeats(data: Data, positions: Tensor) -> bool:
    """Return whether the indices (n,) are known to refer to the same underlying example more than once.

    This follows samplers, `Subset`, `ConcatDataset` and lists to their sources, and reads no sample.
    """
    if data.has_copies or len(positions.unique()) < len(positions):
        return True
    dataset = getattr(data, "dataset", None)
    if dataset is None:
        return False
    sources = _source_keys(dataset)
    return len({sources[position] for position in positions.tolist() if position < len(sources)}) < len(positions)


def _source_keys(dataset: Any) -> list[Hashable]:
    """Return a key for each sample of a data set, which is equal for samples with the same source."""
    if isinstance(dataset, Subset):
        sources = _source_keys(dataset.dataset)
        return [sources[int(index)] for index in dataset.indices]
    if isinstance(dataset, ConcatDataset):
        return [source for part in dataset.datasets for source in _source_keys(part)]
    if type(dataset) is TensorDataset:  # two of them may hold views of the same rows
        rows = [(each.data_ptr(), each.stride(0) * each.element_size()) for each in dataset.tensors]
        return [tuple(start + index * step for start, step in rows) for index in range(len(dataset))]
    if isinstance(dataset, list | tuple):
        return [id(sample) for sample in dataset]
    return [(id(dataset), index) for index in range(len(dataset))]


def find_identical(data: Data) -> tuple[list[int], int]:
    """Return the sizes of the groups of samples with identical inputs and targets, and how many samples were compared.

    These may be copies of one example, or different examples with equal values. Of samples that are read one by one,
    only some hundred are compared.
    """
    if data._is_ragged:
        rows = (row for x, y in data.batches(_MOST_READ) for row in torch.column_stack([x, y]))
        counts = Counter(hash(row.numpy().tobytes()) for row in rows)
    elif data.in_memory:
        rows = (each.detach().cpu().reshape(len(data), -1).contiguous().view(torch.uint8) for each in (data.x, data.y))
        x, y = (each.numpy() for each in rows)
        counts = Counter(hash((a.tobytes(), b.tobytes())) for a, b in zip(x, y, strict=True))
    else:
        chosen = torch.randperm(len(data), generator=Rand(0).generator())[:_MOST_READ].split(1)
        counts = Counter(hash(tuple(_iter_bytes(data.take(each, Rand(0))))) for each in chosen)
    return [count for count in counts.values() if count > 1], counts.total()


def _iter_bytes(value: Any) -> Iterator[bytes]:
    """Yield the raw bytes of every tensor or other value in a nested sample, for hashing."""
    if isinstance(value, Tensor):
        yield value.detach().cpu().to_dense().reshape(-1).contiguous().view(torch.uint8).numpy().tobytes()
    elif isinstance(value, Mapping | tuple | list):
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from _iter_bytes(part)
    else:
        yield repr(value).encode()
