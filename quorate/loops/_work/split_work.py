"""`quorate.split_work`, and the wrappers that a script may put within or around it."""

from __future__ import annotations

import dis
import inspect
import itertools
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from math import ceil
from types import FrameType
from typing import Any, TypeVar, cast

import torch.distributed as dist

from quorate.core._torch_internals import LoaderIterator
from quorate.core.errors import QuorateError
from quorate.core.torchrun import under_torchrun
from quorate.loops._work.items import Counts, Items, find_length
from quorate.loops._work.passes import Passes
from quorate.loops._work.stops import INDEX, LoopSource, Stop, read_loop
from quorate.loops.script import _search
from quorate.loops.script._loop import Loop
from quorate.loops.script._same_data import compute_fingerprint, is_split, may_select_samples
from quorate.loops.script._script_objects import ScriptObjects

_Item = TypeVar("_Item")
# The script may test its count where its source does not show that, counting from 0 or from 1.
_USUAL_STOPS = (Stop(INDEX, 0, 50), Stop(INDEX, -1, 50))
_UNSPLIT: list[str] = []  # where `split_work` has last returned its argument


class Work:
    """What `split_work` knows of an open loop.

    Args:
        length: The argument `steps`.
    """

    def __init__(self, loop: Loop, objects: ScriptObjects, length: int | None) -> None:
        self.loop = loop
        self._objects = objects
        self._length = length
        self._passes: Passes | None = None
        self._has_compared = False
        if loop._has_server and _UNSPLIT:
            loop._transport.warn(
                f"`quorate.split_work` at {_UNSPLIT.pop()} came before the federation was known, and so has no effect;"
                " call it within the `with`"
            )

    def open_passes(self, iterable: Any, source: LoopSource) -> Passes | None:
        """Return the loop's passes; None if the data are split already. The first call is a collective."""
        if not self._has_compared:
            self._has_compared = True
            if not self._compare_workers(iterable, source):
                script = self.loop._script
                schedulers = self._objects.list_schedulers(script.optimizers)
                self._passes = Passes(script, self.loop._transport, schedulers, self._length)
                self.loop._on_finish = self._passes.report.finish
        return self._passes

    def run_pass(self, iterable: Any, start: int | None, source: LoopSource) -> Iterator[tuple[int, Any]]:
        """Return this process's items of a pass, each after its position; see `Passes.run`."""
        passes = self.open_passes(iterable, source)
        if passes is None or is_split(iterable):
            return enumerate(iterable)
        first = _find_first_count(iterable)
        if first is not None:
            return passes.run(Counts(first, find_length(iterable)), start, source)
        return passes.run(Items(iterable, passes.place, self.loop._script.clock.passes), start, source)

    def _compare_workers(self, iterable: Any, source: LoopSource) -> bool:
        """Return whether each worker has its own part of the data; raise if they would make different steps."""
        transport = self.loop._transport
        self.loop._script.may_repeat_data = False
        stops = [each._replace(line="") for each in source.stops]
        own = [
            is_split(iterable),
            compute_fingerprint(iterable),
            [find_length(iterable), stops],
            may_select_samples(iterable),
        ]
        are_split, fingerprints, shapes, may_select = zip(*transport.gather(own), strict=True)
        if any(are_split) or len(set(fingerprints)) > 1:
            transport.log(
                "each process has its own part of the data, so `split_work` leaves its passes and rates as they are;"
                " for one machine's result, give it a loader that no `DistributedSampler` or Accelerate has split"
            )
            return True
        if any(each != shapes[0] for each in shapes):
            raise QuorateError(
                "the loops over `quorate.split_work` differ between the processes, in their length or in the steps at"
                " which they log, validate or save",
                "give all the same iterable and intervals, and test the rank in the condition",
            )
        self.loop._script.has_same_data = bool(fingerprints[0]) and not any(may_select)
        return False


OPEN: ContextVar[tuple[Work, ...]] = ContextVar("work", default=())
"""Those of the contexts of `quorate.distributed` that are open."""


def split_work(iterable: Iterable[_Item]) -> Iterable[_Item]:
    """Share the work of a loop over a loader or a `range` of steps among the workers of `quorate.distributed`.

    Each worker gets other batches. A step of all workers counts as several of one machine, as measured in the run. The
    loop skips as many iterations, and calls the script's schedulers for them. So it ends sooner, with the whole
    schedule. A single process gets the iterable itself.

    Args:
        iterable: The same on all workers: a loader, a list or another iterable of batches, a `range` of steps, or one
            of these within `enumerate` or `tqdm`. Its counts are those of one machine. They include the last one, and
            those for which the loop has a condition such as `step % 100 == 0`. A loader that is split already, as by
            a `DistributedSampler`, is used as it is.

    Raises:
        QuorateError: When it is iterated, if two such loops or two contexts of `quorate.distributed` are nested.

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
        _UNSPLIT[:] = [_describe_place(sys._getframe(1))]
        return iterable
    return cast("Iterable[_Item]", _SplitWork(iterable))


def _describe_place(frame: FrameType) -> str:
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def _is_bar(value: Any) -> bool:
    return any(each.__name__ == "tqdm" for each in type(value).__mro__)


def _find_first_count(iterable: Any) -> int | None:
    """Return the first number of an iterable that counts steps. A range with larger steps has offsets into data."""
    if isinstance(iterable, range) and iterable.step == 1:
        return iterable.start
    if isinstance(iterable, itertools.count):
        with suppress(ValueError):
            return int(repr(iterable).removeprefix("count(").removesuffix(")"))
    return None


def _find_iterable(iterator: Any) -> Any:
    """Return the loader, progress bar or sequence of an unused iterator; otherwise, the iterator."""
    if isinstance(iterator, LoaderIterator):
        return next(iter(_search.find_loaders([iterator])), iterator)
    if inspect.isgenerator(iterator) and iterator.gi_code.co_name == "__iter__":
        is_unused = inspect.getgeneratorstate(iterator) == inspect.GEN_CREATED
        return inspect.getgeneratorlocals(iterator).get("self", iterator) if is_unused else iterator
    if type(iterator).__name__ in ("list_iterator", "tuple_iterator", "range_iterator"):
        _, (sequence,), *used = iterator.__reduce__()
        return iterator if any(used) else sequence
    return iterator


def _unwrap(iterable: Any) -> tuple[Any, int | None, list[Any]]:
    """Return what is within `enumerate` and `tqdm`, the first count of the former, and the progress bars."""
    start = None
    bars = []
    while True:
        if _is_bar(iterable):
            bars.append(iterable)
            iterable = iterable.iterable
        elif type(iterable) is enumerate and start is None:
            reduced: Any = iterable.__reduce__()
            iterator, start = reduced[1]
            iterable = _find_iterable(iterator)
        else:
            return iterable, start, bars


def _find_consumer(frame: FrameType) -> tuple[FrameType, list[Any]]:
    """Return the frame of the script's loop, and the progress bars through which it gets its items."""
    bars: list[Any] = []
    while frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_back is not None:
        bars += filter(_is_bar, [frame.f_locals.get("self")])
        frame = frame.f_back
    return frame, bars


def _read_source(frame: FrameType, has_index: bool, loop: Loop) -> LoopSource:
    source = read_loop(frame, has_index, loop)
    if source is None:
        place = _describe_place(frame)
        is_for = dis.opname[frame.f_code.co_code[frame.f_lasti]] == "FOR_ITER"
        source = LoopSource([], limit="" if is_for else f"the loop that takes its items by a call at {place}")
        if has_index and not loop._script.clock.is_used:
            loop._transport.log(f"the source at {place} is unknown, so only multiples of 50 are sure to be counted")
    return source._replace(stops=[*source.stops, *(_USUAL_STOPS if has_index else ())])


class _SplitWork:
    """Has the length and the attributes of its iterable, which are those of one machine."""

    def __init__(self, iterable: Any) -> None:
        self._iterable = iterable

    def __getattr__(self, name: str) -> Any:
        if name == "_iterable":
            raise AttributeError(name)
        return getattr(self._iterable, name)

    def __len__(self) -> int:
        return len(self._iterable)

    def __iter__(self) -> Iterator[Any]:
        if not OPEN.get():
            yield from self._iterable
            return
        if len(OPEN.get()) > 1:
            raise QuorateError(
                "`quorate.split_work` runs within several `quorate.distributed`, but a run has one clock",
                "pass all models to one, in a `torch.nn.ModuleList`, with a list of their optimizers",
            )
        (work,) = OPEN.get()
        iterable, counted_from, inner_bars = _unwrap(self._iterable)
        start = _find_first_count(iterable) if counted_from is None else counted_from
        frame, outer_bars = _find_consumer(sys._getframe(1))
        source = _read_source(frame, start is not None, work.loop)
        del frame
        items = work.run_pass(iterable, start, source)
        for position, item in _show_progress(items, inner_bars, outer_bars, work.loop):
            yield item if counted_from is None else (counted_from + position, item)


def _show_progress(
    items: Iterator[tuple[int, Any]], inner: Sequence[Any], outer: Sequence[Any], loop: Loop
) -> Iterator[tuple[int, Any]]:
    """Move the bars within a pass to its position. Those around it count for themselves, so their total shrinks."""
    totals = [getattr(each, "total", None) for each in outer]
    shown = 0
    try:
        for count, (position, item) in enumerate(items, 1):
            for bar, total in zip(outer, totals, strict=True):
                if total:
                    bar.total = count + ceil((total - position - 1) / loop.gain)
            yield position, item
            for bar in inner:
                bar.update(position + 1 - shown)
            shown = position + 1
    finally:
        for bar in inner:
            bar.close()
