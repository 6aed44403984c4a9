"""Draws a party's batches by Poisson sampling, for which epsilon is computed."""

from __future__ import annotations

import os
import secrets
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from quorate.core.errors import QuorateError
from quorate.loops.work.loaders import has_indices, load_in_order
from quorate.privacy.differential.randomness import uniform

LOADER = "iterate over `quorate.split_work(DataLoader(dataset, batch_size=...))`, and make one step for each batch"


class Draw(NamedTuple):
    """The people of a batch.

    Args:
        people: For each row (n,), the number of its person within the batch.
        is_empty: Whether nobody was drawn. Many models fail on no rows, so the script then gets one that doesn't count.
    """

    people: Tensor
    is_empty: bool


def read_batch_size(loader: Any, rows: int) -> int:
    """Return the batch size of a loader whose batches can be drawn anew, or raise a `QuorateError`."""
    if not has_indices(loader) or not loader.batch_size or not loader.in_order:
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


def draw_batches(loader: DataLoader[Any], people: Sequence[int], rate: float) -> Iterator[tuple[Draw, Any]]:
    """Yield batches without end, in each of which each person is with a probability.

    Args:
        people: The number of each row's person, counted from 0.
    """
    owners = np.asarray(people)
    count = int(owners.max()) + 1
    draws: deque[Draw] = deque()  # a loader's processes load ahead

    def list_rows() -> Iterator[list[int]]:
        while True:
            # Sampling lowers epsilon only while it is secret, so the script's seed must not decide it.
            is_drawn = uniform(count, os.urandom) <= rate
            rows = np.flatnonzero(is_drawn[owners])
            is_empty = not len(rows)
            if is_empty:
                rows = np.array([secrets.randbelow(len(owners))])
            draws.append(Draw(torch.from_numpy(np.unique(owners[rows], return_inverse=True)[1]), is_empty))
            yield rows.tolist()

    for batch in load_in_order(loader, list_rows(), secrets.randbits(32)):
        yield draws.popleft(), batch
