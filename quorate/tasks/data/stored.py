"""Made-up samples in place of the data of a finished run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import MissingFile
from quorate.core.prng import Rand
from quorate.core.torch_internals import tree_map
from quorate.tasks.common.signature import Signature, get_stored_model
from quorate.tasks.data import Data


class Placeholders(Data):
    """Two samples with the shapes of a run's signature."""

    absent = True
    _inputs: Any

    def __init__(self, signature: Signature) -> None:
        inputs, y = signature.make_batch()
        super().__init__(inputs if isinstance(inputs, Tensor) else torch.arange(2), y)
        object.__setattr__(self, "_inputs", inputs)
        object.__setattr__(self, "columns", signature.columns)

    def require_all(self) -> None:
        """Raise, since these are no real samples."""
        raise MissingFile("the training data were not read, since only the model was asked for")

    def to(self, device: torch.device | str) -> Data:
        """Return these samples, which stay on the CPU."""
        return self

    def take(self, indices: Tensor, rand: Rand, stream: Sequence[str | int] = ()) -> tuple[Any, Any]:
        """Return the inputs and targets of a batch."""
        return tree_map(lambda each: each[indices], self._inputs), self.y[indices]

    def batches(self, size: int) -> Iterator[tuple[Any, Any]]:
        """Yield both samples."""
        return (self.take(indices, Rand(0)) for indices in torch.arange(2).split(size))


def make_placeholders() -> tuple[Data, Data] | None:
    """Return stand-ins for the training and test data if only a run's model is wanted; None if the task must read."""
    stored = get_stored_model()
    if stored is None or stored.reads_data or not stored.signature.inputs:
        return None
    return Placeholders(stored.signature), Placeholders(stored.signature)
