"""A script's own training loop on all processes that torchrun has started, by one `with` around the loop."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from quorate.core import registry
from quorate.core.errors import QuorateError
from quorate.core.torchrun import under_torchrun
from quorate.engines.own_loop.ddp_hook import codec_of
from quorate.engines.own_loop.training_loop import DistributedLoop
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import group
from quorate.engines.processes.same_on_all import require_same
from quorate.exchange.exchange import Exchange
from quorate.training.sync_periods.every import every

_KEPT = (
    *("num_workers", "collate_fn", "pin_memory", "timeout", "worker_init_fn", "multiprocessing_context"),
    "prefetch_factor",
)
"""Settings of a loader that its parts have, too."""
_FINE = 1024  # parts in which a program with load balancing divides a batch, for each process
_outer: ContextVar[ProcessNode | None] = ContextVar("outer", default=None)
"""The node of the contexts around this one, which share one group of processes."""
_loops: ContextVar[tuple[DistributedLoop, ...]] = ContextVar("loops", default=())
"""The loops of these contexts, each with a model of its own."""


@contextmanager
def _joined(device: str, timeout: float) -> Iterator[ProcessNode]:
    """Join all processes, unless a context around this one has done so."""
    outer = _outer.get()
    if outer is not None:
        yield outer
        return
    with group(device, timeout) as node:
        token = _outer.set(node)
        try:
            yield node
        finally:
            _outer.reset(token)


@contextmanager
def distributed(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    program: str | Callable[..., Any] = "synchronous_sgd",
    *,
    codec: str | None = None,
    device: str = "cpu",
    timeout: float = 300.0,
    **settings: Any,
) -> Iterator[DistributedLoop | None]:
    """Train in the loop within, on all processes that torchrun has started; without torchrun, the loop runs as it is.

    with quorate.distributed(model, optimizer, "local_sgd", period=8):
        for x, y in loader:
            ...

    Several models, such as those of a GAN, each have a `with` of their own around the same loop.

    Every process shuffles the data in an order of its own, from torch's seed and its rank; a loader with a generator or
    a sampler of its own has to divide the data itself. See `DistributedLoop` for what a loop may do.

    Args:
        program: the name of a program in recipes, or a function like one; "auto" chooses how often and in which form
            workers synchronise, and says what that brings.
        codec: the name of a codec in recipes; None: no compression.
        device: "cpu" (gloo) or "cuda" (NCCL).
        timeout: seconds after which a call fails that some process has not joined.
        settings: of the program; `period` is a number of steps between two synchronisations.

    Raises:
        QuorateError: see `DistributedLoop`.
    """
    if not under_torchrun():
        yield None
        return
    name = program if isinstance(program, str) else program.__qualname__
    given = " ".join(f"{key}={each}" for key, each in sorted(settings.items()) if isinstance(each, int | float | str))
    if program == "auto" or settings.get("load_balancing"):
        settings.setdefault("batch", _FINE)
    if "period" in settings:
        settings["period"] = partial(every, tau=settings["period"])
    found = registry.find("program", program) if isinstance(program, str) else program
    exchange = Exchange() if codec is None else Exchange(codec_of(codec))
    with _joined(device, timeout) as node:
        facts = {"the program": name, "the setting of the program": given, "the codec": str(codec)}
        require_same(facts, "call `quorate.distributed` with the same arguments on all workers", device)
        with DistributedLoop(model, optimizer, partial(found, **settings), node, exchange=exchange) as loop:
            torch.manual_seed((torch.initial_seed() + node.rank) % (1 << 63))
            token = _loops.set((*_loops.get(), loop))
            try:
                yield loop
            finally:
                _loops.reset(token)


def split_batches(loader: DataLoader[Any]) -> Iterable[Any]:
    """Return a loader of this process's part of each batch, in the loop of `quorate.distributed`.

    with quorate.distributed(model, optimizer, "auto"):
        for x, y in quorate.split_batches(loader):
            ...

    So all processes together do what one process does alone: the same batches, each sample once in a pass. With
    `load_balancing=True`, or "auto", faster processes get more of a batch. Without torchrun, it is the loader as it is.

    Args:
        loader: the same on all processes. Its order is drawn anew in each pass, the same on all.

    Raises:
        QuorateError: when it is iterated, if its data have no length, or the processes have different batches.
    """
    return _SplitLoader(loader, _loops.get()) if _loops.get() else loader


class _SplitLoader:
    """Parts of a loader's batches, for the models of some loops."""

    def __init__(self, loader: DataLoader[Any], loops: Sequence[DistributedLoop]) -> None:
        if loader.batch_sampler is None or isinstance(loader.dataset, IterableDataset):
            raise QuorateError(
                "batches can be split only if the loader's data have a length, and it has a `batch_size`",
                "divide the data yourself, by rank",
            )
        self._loader, self._loops, self._passes = loader, loops, 0

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        batches, sizes = self._batches(), deque[Sequence[int]]()
        rank = dist.get_rank()

        def own() -> Iterator[list[Any]]:
            for batch in batches:
                sizes.append(_parts(len(batch), self._loops[-1].shares))
                first = sum(sizes[-1][:rank])
                yield batch[first : first + sizes[-1][rank]] or batch[:1]  # whose weight is 0

        settings = {name: getattr(self._loader, name) for name in _KEPT}
        for each in DataLoader(self._loader.dataset, batch_sampler=own(), **settings):
            counts = sizes.popleft()
            for loop in self._loops:
                loop.divided(counts)
            yield each

    def _batches(self) -> list[list[Any]]:
        """Return the samples of each batch in the next pass, the same on all processes."""
        self._passes += 1
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(self._passes)
            assert self._loader.batch_sampler is not None
            batches = [list(each) for each in self._loader.batch_sampler]
        ahead = f"{self._loader.num_workers} {self._loader.prefetch_factor}"
        facts = {"the order of samples": str(batches), "`num_workers` or `prefetch_factor` of the loader": ahead}
        require_same(facts, "make the same loader on all processes, without a sampler that divides the data")
        return batches


def _parts(total: int, shares: Sequence[int]) -> list[int]:
    """Divide samples in proportion to shares."""
    ends = [round(total * each / sum(shares)) for each in accumulate(shares)]
    return [end - start for start, end in pairwise([0, *ends])]
