"""The few training samples on which the self-check computes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar

import torch
from torch import Tensor

from quorate.core.prng import Rand
from quorate.tasks import Data

_CANDIDATES = 1024
_STREAM = ("self-check",)


def select_samples(data: Data, among: Tensor, count: int, rand: Rand) -> Data:
    """Return some samples whose targets differ as much as possible, so that the parts of the batch do, too.

    Args:
        among: (n,), the positions from which they are chosen.
    """
    if data.in_memory:
        candidates = _evenly_spaced(among, _CANDIDATES)
        return Data(*data.take(candidates[_pick_varied_targets(data.y[candidates], count)], rand, _STREAM))
    positions = _evenly_spaced(among, count)
    batch = data.take(positions, rand, _STREAM)
    if not (_has_rows(batch, count) and _has_rows(data.take(positions[:1], rand, _STREAM), 1)):
        return _ReadAgain(data, positions, rand)
    return (
        _Collated(*_index_nested(batch, _pick_varied_targets(batch[1], count)))
        if isinstance(batch[1], Tensor)
        else _Collated(*batch)
    )


class _Collated(Data):
    """A collated batch, whose parts have the same random augmentation and padding as the whole."""

    in_memory: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Accept inputs of several tensors."""

    def __len__(self) -> int:
        return len(next(_leaves(self.y)))

    def to(self, device: torch.device | str) -> Data:
        """Return this batch unchanged; `take` moves the samples to the device."""
        return self

    def take(self, indices: Tensor, rand: Rand, stream: Sequence[str | int] = ()) -> tuple[Any, Any]:
        """Return the inputs and targets at `indices` of the collated batch, without new augmentation."""
        return self.move_batch(_index_nested(self.x, indices), _index_nested(self.y, indices))

    def batches(self, size: int) -> Iterator[tuple[Any, Any]]:
        return (self.take(part, Rand(0)) for part in torch.arange(len(self)).split(size))


class _ReadAgain(_Collated):
    """Samples whose batch can't be split along its first dimension, such as graphs: each part is read separately."""

    def __init__(self, data: Data, positions: Tensor, rand: Rand) -> None:
        """Refer to the samples of `data` at `positions`, which are read again for each part of the batch."""
        self.__dict__.update(data=data, positions=positions, rand=rand)

    data: Data
    positions: Tensor
    rand: Rand

    def __len__(self) -> int:
        return len(self.positions)

    def take(self, indices: Tensor, rand: Rand, stream: Sequence[str | int] = ()) -> tuple[Any, Any]:
        """Read the selected samples again from the source data, using the stored `rand`, not the given one."""
        return self.data.take(self.positions[indices], self.rand.fold(torch.initial_seed()), _STREAM)


def _evenly_spaced(positions: Tensor, count: int) -> Tensor:
    """Return at most `count` evenly spread entries."""
    count = min(count, len(positions))
    return positions[torch.arange(count) * (len(positions) - 1) // max(1, count - 1)]


def _pick_varied_targets(targets: Tensor, count: int) -> Tensor:
    """Return the indices of `count` targets (n, ...) whose sums are as varied as possible, roughly ordered by sum."""
    rows = (targets.abs() if targets.is_complex() else targets).cpu().reshape(len(targets), -1)
    sums = rows.sum(dim=1, dtype=torch.float64).nan_to_num().tolist()
    by_sum = dict[float, list[int]]()
    for position, value in enumerate(sums):
        by_sum.setdefault(value, []).append(position)
    values = sorted(by_sum)
    groups = [by_sum[values[each]] for each in _evenly_spaced(torch.arange(len(values)), count).tolist()]
    in_turn = [group[turn] for turn in range(count) for group in groups if turn < len(group)]
    chosen, frequencies = in_turn[:count], Counter(sums[position] for position in in_turn[:count])
    if rows.shape[1] == 1 and 2 < count < len(in_turn) and len(set(frequencies.values())) == 1:
        # Equally frequent classes would hide weights that are computed from the batch.
        chosen[count - (len(groups) + 1) // 2] = in_turn[count]
    chosen.sort(key=lambda position: sums[position])
    if count >= 6:  # a loss of pairs needs two classes in each half
        half = count // 2
        other = next((each for each in range(half, count) if sums[chosen[each]] != sums[chosen[0]]), half)
        chosen[half - 1], chosen[other] = chosen[other], chosen[half - 1]
    return torch.tensor(chosen)


def _leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, Mapping | tuple):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _leaves(each)
    else:
        yield value


def _has_rows(batch: Any, count: int) -> bool:
    """Return whether a batch consists of tensors with one entry for each sample."""
    return all(isinstance(each, Tensor) and each.shape[:1] == (count,) for each in _leaves(batch))


def _index_nested(value: Any, indices: Tensor) -> Any:
    """Index every tensor in a nested structure of mappings and tuples."""
    if isinstance(value, Mapping):
        return {name: _index_nested(each, indices) for name, each in value.items()}
    if isinstance(value, tuple):
        parts = [_index_nested(each, indices) for each in value]
        return type(value)(*parts) if hasattr(value, "_fields") else tuple(parts)
    return value[indices]
