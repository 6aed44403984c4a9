"""Training of any model with any optimizer, one client after another, by autograd."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch

from quorate.core.errors import QuorateError
from quorate.core.registry import OwnFiles
from quorate.federated.local import LocalWork, Trained, train
from quorate.training.gradient import Gradient, Objective


class OneByOne:
    """Trains clients sequentially by autograd, bit-identical to real clients.

    Another process can unpickle it, together with the files that define the model.
    """

    def __init__(self, gradient: Gradient) -> None:
        """Create a trainer that trains clients sequentially with the given autograd gradient function."""
        self.gradient, self.data = gradient, gradient.data

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle without the gradient's caches; the user's own files come first, since the model may need them."""
        own = self.gradient
        return _rebuild_trainer, (
            OwnFiles(),
            own.objective,
            replace(own.layout),
            own.data,
            own.settings,
            own.buffer_factors,
        )

    def train(self, works: Sequence[LocalWork]) -> list[Trained | None]:
        """Train each client in turn and return the results, with None for a client whose training has failed."""
        results: list[Trained | None] = []
        for work in works:
            result = self._train_client(work)
            results.append(result if isinstance(result, Trained) else None)
        return results

    def results(self, works: Sequence[LocalWork], chunk: Sequence[Trained | None]) -> Iterator[Trained | QuorateError]:
        """Yield the result of each client of a chunk; a failed client is trained again here to reproduce its error."""
        for work, result in zip(works, chunk, strict=True):
            yield self._train_client(work) if result is None else result

    def _train_client(self, work: LocalWork) -> Trained | QuorateError:
        """Train one client, and return its result, or the `QuorateError` instead of raising it."""
        try:
            with torch.enable_grad():
                return train(self.gradient, self.gradient.layout, work)
        except QuorateError as error:
            return error


def _rebuild_trainer(files: OwnFiles, objective: Objective, *rest: Any) -> OneByOne:
    """Rebuild a `OneByOne` when it is unpickled, cloning the shared-memory tensors that training modifies."""
    placed = {name for name, _, _ in rest[0].places}
    changing = [each for name, each in objective.named_parameters() if name in placed and not each.requires_grad]
    for buffer in (*objective.buffers(), *changing):
        buffer.data = buffer.data.clone()  # their memory is shared by all processes, and training writes to them
    return OneByOne(Gradient(objective, *rest))
