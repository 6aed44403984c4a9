"""Samples that an attack has changed. They are still read and collated by the user's code, then overwritten."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import default_collate

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.tasks.data import Data, to_device
from quorate.tasks.data.reading import stack_samples
from quorate.tasks.data.samples import Samples


@dataclass(frozen=True, eq=False)
class _Edits:
    """The changes, which are also the data set that a user's own training function gets.

    Args:
        sources: The position (n,) of each sample in `original`.
        inputs: The new inputs of some samples, by position.
        targets: The new targets of some samples, by position.
    """

    original: Samples
    sources: Tensor
    inputs: dict[int, Tensor]
    targets: dict[int, Tensor]

    def __len__(self) -> int:
        return len(self.sources)

    def __getitem__(self, position: int) -> Any:
        sample = self.original.dataset[int(self.sources[position])]
        if position not in self.inputs and position not in self.targets:
            return sample
        if self.original.collate is not default_collate or not isinstance(sample, tuple | list) or len(sample) != 2:
            raise DataError(
                "the attack changes collated batches, but this run needs its samples before they are collated",
                "give a data set of (input, target) pairs without a `collate_fn`, or choose an attack on updates",
            )
        x, y = sample
        if position in self.targets:
            y = self.targets[position] if isinstance(y, Tensor) else self.targets[position].tolist()
        return self.inputs.get(position, x), y


class EditedSamples(Samples):
    """Samples of which some have other inputs or targets. Unchanged inputs keep their random transforms."""

    dataset: _Edits

    def __init__(self, edits: _Edits) -> None:
        weights = edits.original.sampling_weights
        if weights is not None:
            weights = weights[edits.sources]
        super().__init__(edits, edits.original.collate, sampling_weights=weights)

    @cached_property
    def y(self) -> Tensor:
        """All targets (n, ...)."""
        edits = self.dataset
        return _overwrite_rows(edits.original.y[edits.sources], torch.arange(len(self)), edits.targets)

    def to(self, device: torch.device | str) -> Samples:
        """Return a view of the same samples whose batches are moved to a device."""
        moved = EditedSamples(self.dataset)
        object.__setattr__(moved, "device", torch.device(device))
        return moved

    def take(self, indices: Tensor, rand: Rand, stream: Sequence[str | int] = ()) -> tuple[Any, Any]:
        """Return the original batch with the changed rows overwritten."""
        edits = self.dataset
        x, y = edits.original.take(edits.sources[indices], rand, stream)
        x = _overwrite_rows(x, indices, edits.inputs)
        y = _overwrite_rows(y, indices, edits.targets)
        return to_device(x, self.device), to_device(y, self.device)


def edit_samples(data: Data, positions: Tensor, edit: Callable[[Data], Data]) -> Data:
    """Return the samples at `positions` (k,) after a change that is written for two tensors.

    If the inputs can't be stacked, `edit` gets NaN in their place, and may change only the targets.

    Raises:
        DataError: If it needs inputs or targets that can't be stacked.
    """
    if not isinstance(data, Samples):
        return edit(Data(data.x[positions], data.y[positions]))
    x, y = stack_samples(data, positions)
    if y is None:
        raise DataError(
            "the attack changes targets, which must be one tensor of the same shape for each sample",
            'pad them in the data set, or choose an attack on updates: name = "sign_flip" in [attack]',
        )
    given = torch.full((len(y), 1), torch.nan) if x is None else x
    edited = edit(Data(given, y))
    if x is None and edited.x is not given:
        raise DataError(
            "the attack changes inputs, which must be one tensor of the same shape for each sample, and at most 1 GiB"
            " for a worker",
            'pad them in the data set, or choose an attack on labels: name = "label_flip" in [attack]',
        )
    return EditedSamples(_Edits(data, positions, _find_changes(given, edited.x), _find_changes(y, edited.y)))


def append_samples(data: Data, added: EditedSamples) -> EditedSamples:
    """Return `data` followed by `added`; both must come from the same original samples."""
    new = added.dataset
    old = _Edits(new.original, torch.arange(len(data)), {}, {})
    if isinstance(data, EditedSamples):
        old = data.dataset
    inputs = old.inputs | {len(old) + position: row for position, row in new.inputs.items()}
    targets = old.targets | {len(old) + position: row for position, row in new.targets.items()}
    return EditedSamples(_Edits(old.original, torch.cat([old.sources, new.sources]), inputs, targets))


def _find_changes(before: Tensor, after: Tensor) -> dict[int, Tensor]:
    """Return the rows that have changed, by position."""
    if after is before:
        return {}
    return {position: row for position, row in enumerate(after) if not torch.equal(row, before[position])}


def _overwrite_rows(batch: Tensor, positions: Tensor, changes: dict[int, Tensor]) -> Tensor:
    """Return the batch of the samples at `positions` with their changes; a copy if there are any."""
    rows = {number: changes[each] for number, each in enumerate(positions.tolist()) if each in changes}
    if rows:
        batch = batch.clone()
    for number, row in rows.items():
        batch[number] = row
    return batch
