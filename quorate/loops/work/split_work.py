"""`quorate.split_work`: finds the script's loop around it, and the data within it."""

from __future__ import annotations

import inspect
import sys
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from itertools import chain
from typing import Any, cast

import torch.distributed as dist

from quorate.core.errors import QuorateError
from quorate.core.torchrun import under_torchrun
from quorate.loops.work.progress import ByIterator, Progress
from quorate.loops.work.work import OPEN, UNSPLIT, Work
from quorate.loops.work.wrappers import Unwrapped, find_first_count, show_progress, unwrap, wrap_loader_within

_PREFETCHED = 2  # items that a generator may load before it yields them
_FOLLOWERS = ByIterator()
_NOTHING = object()


def split_work[Item](iterable: Iterable[Item]) -> Iterable[Item]:
    """Share the work of a loop over a loader or a `range` of steps among the workers of `quorate.distributed`.

    Each worker gets different batches. The loop still runs all its iterations, so its counters, conditions and
    schedules are one machine's. But an iteration whose work the other workers do only repeats a batch of this worker:
    the model answers from memory, and nothing is learned. After the loop, and until the next step, all workers have one
    model and the same random numbers, so their validations decide alike. A single process gets the iterable itself.

    Args:
        iterable: The same on all workers: a loader, a list or another iterable of batches, a `range` of steps, or one
            of these within `enumerate` or `tqdm`. A loader that is split already, as by a `DistributedSampler`, is
            used as it is. With `samples=` in `quorate.distributed`, it has this worker's own data. A pass, and its
            `len`, then stand for the data of all workers, and a short loader begins again.

    Raises:
        QuorateError: When it is iterated, if the processes have drawn different hold-out sets, or if two such loops or
            two contexts of `quorate.distributed` are nested.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> model = nn.Linear(64, 1)
        >>> optimizer = torch.optim.AdamW(model.parameters())
        >>> with quorate.distributed(model, optimizer) as loop:
        ...     for step in quorate.split_work(range(40)):
        ...         optimizer.zero_grad()
        ...         (model(torch.randn(64)) - torch.randn(1)).square().backward()
        ...         optimizer.step()
        >>> step, loop.steps
        (39, 40)
    """
    if not (OPEN.get() or dist.is_initialized() or under_torchrun()):
        caller = sys._getframe(1)
        UNSPLIT[:] = [(caller.f_code.co_filename, caller.f_lineno)]
        return iterable
    return cast("Iterable[Item]", _SplitWork(iterable))


def _get_work() -> Work:
    if len(OPEN.get()) > 1:
        raise QuorateError(
            "`quorate.split_work` runs within several `quorate.distributed`, but a run has one clock",
            "pass all models to one, in a `torch.nn.ModuleList`, with a list of their optimizers",
        )
    return OPEN.get()[0]


class _StandIn:
    """Has the length and the attributes of its iterable, which are those of one machine."""

    def __init__(self, iterable: Any) -> None:
        self._iterable = iterable

    def __getattr__(self, name: str) -> Any:
        if name == "_iterable":
            raise AttributeError(name)
        return getattr(self._iterable, name)

    def __len__(self) -> int:
        return _get_work().count_items(self._iterable) if OPEN.get() else len(self._iterable)


class _SplitWork(_StandIn):
    """The result of `split_work`."""

    def __iter__(self) -> Iterator[Any]:
        if not OPEN.get():
            yield from chain(self._iterable)  # without `chain`, a `break` would close the script's generator
            return
        work = _get_work()
        if work.is_validation():
            yield from (item for _, item in work.run_validation(self._iterable))
            return
        found = unwrap(self._iterable)
        follower = _find_follower(found.iterable)
        items = _run_pass(work, found) if follower is None else follower.follow(found.iterable, work, found.start)
        with closing(items), closing(show_progress(items, found.bars)) as shown:
            yield from found.follow(shown)


def _run_pass(work: Work, found: Unwrapped) -> Any:
    progress = found.progress or Progress(found.iterable)
    start = found.start
    if start is None and (first := find_first_count(found.iterable)) is not None:
        start = first + progress.done
    return work.run_pass(found.iterable, found.iterator, progress, start)


def _find_follower(generator: Any) -> _Follower | None:
    """Return the follower of a generator that has got a loader as an argument; None for anything else."""
    if not inspect.isgenerator(generator):
        return None
    follower = _FOLLOWERS.get(generator)
    if follower is None:
        follower = _Follower()
        if not wrap_loader_within(generator, partial(_LoaderWithin, follower=follower)):
            return None
        _FOLLOWERS.set(generator, follower)
    return follower if follower.reads_loader else None


class _LoaderWithin(_StandIn):
    """Replaces the loader of a generator. Its batches make passes only while a loop over `split_work` reads those."""

    def __init__(self, iterable: Any, follower: _Follower) -> None:
        super().__init__(iterable)
        self._follower = follower

    def __iter__(self) -> Iterator[Any]:
        progress = Progress(self._iterable)
        while True:
            if self._follower.is_active:
                has_ended = yield from self._follower.run_pass(progress)
                if has_ended:
                    return
            elif (item := next(progress, _NOTHING)) is _NOTHING:
                return
            else:
                yield item


class _Follower:
    """Gives the items of a generator the positions that they have in the passes over its loader.

    The generator stays the script's. If the script leaves its loop, only the pass ends, and a later loop goes on.
    """

    def __init__(self) -> None:
        self.reads_loader = True
        """False once the generator has proved to read something else, such as the loader's data set."""
        self._work: Work | None = None
        self._start: int | None = None  # the script's count for the generator's very first item
        self._reached = 0  # the items of the loader that one machine would have had
        self._waiting: deque[int] = deque(maxlen=2 + _PREFETCHED)  # the positions of batches that it has loaded ahead
        self._next_position = 0
        self._pass = ExitStack()

    @property
    def is_active(self) -> bool:
        """Whether a loop over `split_work` is reading the generator."""
        return self._work is not None

    def run_pass(self, progress: Progress) -> Generator[Any, None, bool]:
        """Yield this process's batches of the loader; return False if the script has left its loop meanwhile."""
        work = self._work
        assert work is not None
        before = self._reached
        start = None if self._start is None else self._start + before
        items = work.run_pass(progress.data, None, progress, start)
        with ExitStack() as stack:
            self._pass = stack
            for position, item in stack.enter_context(closing(items)):
                self._waiting.append(before + position)
                self._reached = before + position + 1
                yield item
            return self._pass is stack

    def follow(self, generator: Any, work: Work, start: int | None) -> Any:
        """Yield the generator's further items, each after its position.

        Args:
            start: The count that an `enumerate` around the generator gives to the first of them.
        """
        first = self._next_position
        self._start = None if start is None else start - first
        self._work = work
        try:
            for item in generator:
                if not self._reached:
                    self.reads_loader = False
                    self._work = None
                    yield from _run_pass(work, Unwrapped(chain([item], generator), start))
                    return
                if start is not None and not 0 < len(self._waiting) <= 1 + _PREFETCHED:
                    raise QuorateError(
                        f"`{generator.__name__}` does not yield one item for each batch of its loader, so"
                        " `quorate.split_work` can't count them",
                        f"put it around the loader, as in `{generator.__name__}(quorate.split_work(loader))`",
                    )
                position = self._waiting.popleft() if self._waiting else self._next_position
                self._next_position = position + 1
                yield position - first, item
        finally:
            self._work = None
            open_pass, self._pass = self._pass, ExitStack()
            open_pass.close()
        work.end_late_steps()
