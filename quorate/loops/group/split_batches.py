"""Divides each batch of a loader among the processes of a loop, in proportion to their speeds."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from quorate.core.errors import QuorateError
from quorate.core.torchrun import under_torchrun
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.same_on_all import require_same
from quorate.loops.group.training_loop import DistributedLoop
from quorate.loops.node.random_streams import use_generator_of_rank_zero
from quorate.loops.work.turns import divide_rows

_KEPT = (
    *("num_workers", "collate_fn", "pin_memory", "timeout", "worker_init_fn", "multiprocessing_context"),
    "prefetch_factor",
)
"""The `DataLoader` settings that are copied to each process's own loader."""
ACTIVE: ContextVar[tuple[tuple[ProcessNode, DistributedLoop], ...]] = ContextVar("active", default=())
"""The loops of the `quorate.distributed` contexts that are open, each with its node."""


def split_batches(loader: DataLoader[Any]) -> Iterable[Any]:
    """Return a loader of this process's part of each batch, for the loop of `quorate.distributed`.

    All processes together then do what one process does alone: the same batches, each sample once in a pass. A slice
    counts by the denominator of its loss, so class weights and padding keep their effect. With `load_balancing=True`,
    or "auto", faster processes get more of a batch. A single process gets the loader itself.

    Args:
        loader: The same loader on all processes; its order is that of rank 0. With a `DistributedSampler`, the batches
            of all processes are joined and divided again. A loader that a framework has divided is used as it is.

    Raises:
        QuorateError: When it is iterated, if its data have no length, or the processes have different batches.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> model = nn.Linear(1, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> loader = torch.utils.data.DataLoader(torch.zeros(16, 1), batch_size=8)
        >>> with quorate.distributed(model, optimizer):
        ...     for x in quorate.split_batches(loader):
        ...         optimizer.zero_grad()
        ...         model(x).mean().backward()
        ...         optimizer.step()
        >>> len(x)
        4
    """
    if not (ACTIVE.get() or dist.is_initialized() or under_torchrun()) or _is_divided_otherwise(loader):
        return loader
    return _SplitLoader(loader)


def _is_divided_otherwise(loader: DataLoader[Any]) -> bool:
    """Return whether a loader gives each process its own data, in a way that can't be divided again."""
    if type(loader.sampler) is DistributedSampler and type(loader.batch_sampler) is BatchSampler:
        return type(loader) is not DataLoader or loader.sampler.num_replicas != _count_processes(loader.sampler)
    parts = (loader, loader.sampler, loader.batch_sampler, loader.dataset)
    return type(loader).__module__.startswith("accelerate.") or any(
        hasattr(each, name) for each in parts for name in ("num_replicas", "num_processes")
    )


def _count_processes(sampler: DistributedSampler[Any]) -> int:
    """Return the world size, or the sampler's `num_replicas` if torch.distributed is not initialized."""
    return dist.get_world_size() if dist.is_initialized() else sampler.num_replicas


class _SplitLoader:
    """Wraps a loader to yield this process's part of each batch; outside a distributed loop, the whole batches."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        if name == "_loader":
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        """Yield this rank's share of each batch and tell the loops the sizes; outside a loop, whole batches."""
        if not ACTIVE.get():
            yield from self._loader
            return
        if self._loader.batch_sampler is None or isinstance(self._loader.dataset, IterableDataset):
            raise QuorateError(
                "batches can be split only if the loader's data have a length, and it has a `batch_size`",
                "divide the data yourself, by rank",
            )
        node, loops = ACTIVE.get()[-1][0], [loop for _, loop in ACTIVE.get()]
        (seed, batches), sizes = self._draw_batches(node), deque[Sequence[int]]()

        def list_own_samples() -> Iterator[list[Any]]:
            """Yield this rank's sample indices for each batch, and record how the batch was divided."""
            for batch in batches:
                parts = divide_rows(len(batch), loops[-1].shares)
                sizes.append(list(map(len, parts)))
                yield [batch[row] for row in parts[node.rank]] or batch[:1]  # whose weight is 0

        settings = {name: getattr(self._loader, name) for name in _KEPT}
        generator = torch.Generator().manual_seed((seed + node.rank * self._loader.num_workers) % (1 << 63))
        for each in DataLoader(self._loader.dataset, batch_sampler=list_own_samples(), generator=generator, **settings):
            counts = sizes.popleft()
            for loop in loops:
                loop.set_batch_sizes(counts)
                loop._watch_slice(max(1, counts[node.rank]))
            yield each

    def _draw_batches(self, node: ProcessNode) -> tuple[int, list[list[Any]]]:
        """Return the seed for the loader's workers and each batch's sample indices for the next epoch.

        The result is the same on all ranks.
        """
        loader = self._loader
        assert loader.batch_sampler is not None
        with use_generator_of_rank_zero(node):  # the draws of a `DataLoader`, in its order
            seed = int(torch.empty((), dtype=torch.int64, device="cpu").random_(generator=loader.generator))
            if type(loader.sampler) is DistributedSampler and isinstance(loader.batch_sampler, BatchSampler):
                parts = [_list_rank_batches(rank, loader.batch_sampler) for rank in range(node.size)]
                batches = [[sample for part in each for sample in part] for each in zip(*parts, strict=True)]
            else:
                batches = [list(each) for each in loader.batch_sampler]
        ahead = f"{loader.num_workers} {loader.prefetch_factor}"
        facts = {"the order of samples": str(batches), "`num_workers` or `prefetch_factor` of the loader": ahead}
        hint = "make the same loader on all processes; if each has its own data, leave out `split_batches`"
        require_same(facts, hint, node=node)
        return seed, batches


def _list_rank_batches(rank: int, batch_sampler: BatchSampler) -> list[list[int]]:
    """Return the batches that a `DistributedSampler` gives a rank."""
    sampler: Any = copy.copy(batch_sampler.sampler)
    sampler.rank = rank
    return list(BatchSampler(sampler, batch_sampler.batch_size, batch_sampler.drop_last))
