"""`quorate.split_work`: finds the script's loop around it, and the data within it."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import partial
from itertools import chain
from types import FrameType
from typing import Any, TypeVar, cast

import torch.distributed as dist

from quorate.core.errors import QuorateError
from quorate.core.library_files import is_library_file
from quorate.core.torchrun import under_torchrun
from quorate.loops._work.source import find_loop, has_source, is_in_for_loop
from quorate.loops._work.stops import INDEX, LoopSource, Stop, passes_items_on, read_loop
from quorate.loops._work.variables import list_consumers, read_names
from quorate.loops._work.work import OPEN, UNSPLIT, Work
from quorate.loops._work.wrappers import find_first_count, is_bar, show_progress, unwrap, wrap_loader_within

_Item = TypeVar("_Item")
# The script may test its count where its source does not show that, counting from 0 or from 1.
_USUAL_STOPS = (Stop(INDEX, 0, 50), Stop(INDEX, -1, 50))
_PREFETCHED = 2  # items that a generator may load before it yields them


def split_work(iterable: Iterable[_Item]) -> Iterable[_Item]:
    """Share the work of a loop over a loader or a `range` of steps among the workers of `quorate.distributed`.

    Each worker gets other batches. A step of all workers counts as several of one machine, as measured in the run. The
    loop skips as many iterations, and calls the script's schedulers for them. So it ends sooner, with the whole
    schedule. After the loop, and until the next step, all workers have one model and the same random numbers, so their
    validations decide alike. A single process gets the iterable itself.

    Args:
        iterable: The same on all workers: a loader, a list or another iterable of batches, a `range` of steps, or one
            of these within `enumerate` or `tqdm`. Its counts are those of one machine. They include the last one, and
            those for which the loop has a condition such as `step % 100 == 0`. A loader that is split already, as by
            a `DistributedSampler`, is used as it is. With `samples=` in `quorate.distributed`, it has this worker's own
            data. A pass, and its `len`, then stand for the data of all workers, and a short loader begins again.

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
        UNSPLIT[:] = [(caller.f_code, caller.f_lineno)]
        return iterable
    return cast("Iterable[_Item]", _SplitWork(iterable))


def _describe_place(frame: FrameType) -> str:
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def _read_source(work: Work, start: int | None, counts_at_end: bool) -> LoopSource:
    """Read the conditions of all loops through which the items of a pass go.

    Args:
        start: The first count of the pass, if it yields counts.
        counts_at_end: Whether only the outermost loop gets them.
    """
    counted = work.loop._script.clock.time - work.weight.pending
    sources = []
    own_start = None if counts_at_end else start
    gets_items = True
    for frame in list_consumers(sys._getframe()):
        if counts_at_end and not _is_generator(frame):
            own_start = start
        if _is_generator(frame) and (is_library_file(frame.f_code.co_filename) or not is_in_for_loop(frame)):
            continue
        if frame.f_code.co_name == "<genexpr>":  # which has no statements to run at some counts
            continue
        code = find_loop(frame)
        if code is None:
            if gets_items:
                sources.append(_describe_unknown_loop(work, frame, own_start is not None))
            continue
        sources.append(read_loop(frame, code, own_start, work.loop, counted))
        if not passes_items_on(code):
            own_start = None
            gets_items = counts_at_end
    return LoopSource(
        [*(stop for each in sources for stop in each.stops), *(() if start is None else _USUAL_STOPS)],
        limit=max((each.limit for each in sources), default=""),
        unknown=tuple(line for each in sources for line in each.unknown),
        is_read=all(each.is_read for each in sources),
    )


def _describe_unknown_loop(work: Work, frame: FrameType, has_counts: bool) -> LoopSource:
    place = _describe_place(frame)
    if not is_in_for_loop(frame):
        return LoopSource([], limit=f"the loop that takes its items by a call at {place}")
    if has_counts and has_source(frame.f_code):
        return LoopSource(
            [], unknown=(f"any condition of the loop at {place}, whose file has changed since its start,",)
        )
    if has_counts and not work.loop._script.clock.is_used:
        work.loop._transport.log(f"the source at {place} is unknown, so only multiples of 50 are sure to be counted")
    return LoopSource([])


def _get_work() -> Work:
    if len(OPEN.get()) > 1:
        raise QuorateError(
            "`quorate.split_work` runs within several `quorate.distributed`, but a run has one clock",
            "pass all models to one, in a `torch.nn.ModuleList`, with a list of their optimizers",
        )
    return OPEN.get()[0]


class _SplitWork:
    """Has the length and the attributes of its iterable, which are those of one machine.

    Args:
        outer_counts: The counts of an `enumerate` around the generator that reads this, as far as it has come.
    """

    def __init__(self, iterable: Any, outer_counts: _OuterCounts | None = None) -> None:
        self._iterable = iterable
        self._outer_counts = outer_counts

    def __getattr__(self, name: str) -> Any:
        if name == "_iterable":
            raise AttributeError(name)
        return getattr(self._iterable, name)

    def __len__(self) -> int:
        return _get_work().count_items(self._iterable) if OPEN.get() else len(self._iterable)

    def __iter__(self) -> Iterator[Any]:
        if not OPEN.get():
            yield from self._iterable
            return
        work = _get_work()
        if work.is_validation():
            yield from (item for _, item in work.run_validation(self._iterable))
            return
        iterable, counted_from, inner_bars, begun = unwrap(self._iterable)
        outer_bars = [read_names(each).get("self") for each in list_consumers(sys._getframe()) if _is_generator(each)]
        counts = _OuterCounts(counted_from)
        if wrap_loader_within(iterable, partial(_SplitWork, outer_counts=counts)):
            items = counts.follow(iterable, work)
        else:
            items = _run_pass(work, iterable, begun, counted_from, self._outer_counts)
        clock = work.loop._script.clock
        with (
            closing(items),
            closing(show_progress(items, inner_bars, list(filter(is_bar, outer_bars)), clock)) as shown,
        ):
            for position, item in shown:
                yield item if counted_from is None else (counted_from + position, item)


def _run_pass(
    work: Work, iterable: Any, begun: Iterator[Any] | None, counted_from: int | None, outer: _OuterCounts | None
) -> Any:
    start = find_first_count(iterable) if counted_from is None else counted_from
    if outer is not None and outer.start is not None:
        start = outer.start + outer.reached
    items = work.run_pass(iterable, begun, start, partial(_read_source, work, start, outer is not None))
    return items if outer is None else outer.count(items)


class _OuterCounts:
    """Gives the items of a generator the positions that they have in the passes over its loader."""

    def __init__(self, start: int | None) -> None:
        self.start = start
        self.reached = 0
        """The items of the loader that one machine would have had."""
        self._loaded = 0

    def count(self, items: Any) -> Any:
        """Yield the items of a pass over the loader."""
        before = self.reached
        with closing(items):
            for position, item in items:
                self._loaded += 1
                self.reached = before + position + 1
                yield position, item

    def follow(self, generator: Any, work: Work) -> Any:
        """Yield the generator's items, each after its position."""
        with closing(generator):
            for number, item in enumerate(generator):
                is_one_to_one = 0 < self._loaded - number <= 1 + _PREFETCHED
                if self.start is not None and self._loaded and not is_one_to_one:
                    raise QuorateError(
                        f"`{generator.__name__}` does not yield one item for each batch of its loader, so"
                        " `quorate.split_work` can't count them",
                        f"put it around the loader, as in `{generator.__name__}(quorate.split_work(loader))`",
                    )
                if not self._loaded:  # it reads the loader's data set, or something else
                    yield from _run_pass(work, chain([item], generator), None, self.start, None)
                    return
                yield number + self.reached - self._loaded, item
        work.end_late_steps()
