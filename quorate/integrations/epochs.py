"""A framework's epochs as passes of `quorate.split_work`, which may have a limit or resume in the middle."""

from __future__ import annotations

import copy
import inspect
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from itertools import groupby, islice
from math import ceil
from typing import Any, Literal, NamedTuple, Protocol

from quorate.core.errors import QuorateError
from quorate.loops.loop import Loop
from quorate.loops.script.distributed_checkpoints import BATCHES_KEY
from quorate.loops.script.script_objects import find_length
from quorate.loops.work.common_draws import draw_in_common
from quorate.loops.work.contents import describe_item
from quorate.loops.work.divider import Divider
from quorate.loops.work.items import Items, PassItems, read_lap
from quorate.loops.work.loaders import get_sampler, has_indices
from quorate.loops.work.passes import Passes
from quorate.loops.work.stops import INDEX, SHORTEST_PERIOD, STEPS, LoopSource, Stop
from quorate.loops.work.turns import Pick, shift_picks
from quorate.loops.work.work import OPEN

_COMPARED = 128  # batches among which repetitions are looked for
_FOLLOWED_PACKAGES = ("builtins", "torch", "lightning", "transformers", "quorate")
_CONDITION = re.compile(r"^[^#\n]*\b(?:global_step|batch_idx)\b[ +\-\d)]*(?:%|== *(?![ 0])).*", re.MULTILINE)


class Interval(NamedTuple):
    """Something that a framework does whenever a counter reaches a multiple of `period`.

    Args:
        name: The framework's setting.
        period: Less than 1 if the setting is off.
        value: The counter's present value.
        kind: A "log" may be skipped if it is very frequent, an "event" only by a federation's latecomer, and the "end"
            never.
    """

    name: str
    period: int
    value: int
    kind: Literal["log", "event", "end"] = "event"
    counts_batches: bool = False


class Counters(Protocol):
    """The counters of a framework."""

    def get_step(self) -> int:
        """Return the global step."""

    def list_intervals(self) -> list[Interval]:
        """Return the intervals, with the counts of this moment."""

    def skip(self, batches: int, steps: int) -> None:
        """Count batches and global steps whose work the other workers have done."""

    def get_accumulation(self) -> int | None:
        """Return the batches of a step; None if the script's own code decides when it steps."""

    def skip_micro_batches(self, batches: int) -> None:
        """Count batches before the present one, within a step that the workers divide."""


def require_flag(split_work: object) -> None:
    """Raise `QuorateError` unless the argument is a bool."""
    if not isinstance(split_work, bool):
        raise QuorateError(f"`split_work` must be True or False, got {split_work!r}", "split_work=True")


def keeps_loader_whole(split_work: bool, federation: object, settings: Mapping[str, Any]) -> bool:
    """Return whether Quorate deals out the batches; a script that has divided them needs its framework's shards."""
    return split_work and not (settings.get("already_divided") and federation is None)


def must_stop(loop: Loop, given_steps: int | None) -> bool:
    """Return whether to stop a trainer with its federation. With a clock, it skips to its own end instead."""
    clock = loop._script.clock
    if not clock.is_used:
        return loop.is_over
    return loop.is_over and given_steps is not None and clock.time >= given_steps


class _Head:
    """The first items of an iterable."""

    def __init__(self, iterable: Any, count: int) -> None:
        self._iterable = iterable
        self._count = count

    def __iter__(self) -> Iterator[Any]:
        return islice(self._iterable, self._count)

    def __len__(self) -> int:
        return min(len(self._iterable), self._count)


def limit_batches(loader: Any, count: int) -> Any:
    """Return a loader of only the first batches, so that the workers see no data that one machine would leave out."""
    if not has_indices(loader):
        return _Head(loader, count)
    if find_length(loader) == count:
        return loader
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    limited = copy.copy(loader)
    vars(limited)[name] = _Head(getattr(loader, name), count)  # a loader refuses `setattr`
    return limited


class Epoch:
    """This worker's batches of one epoch. These are the `PassItems` from the batch `first` on.

    Args:
        taken: The number of batches that this worker has had before `first`.
    """

    def __init__(self, passes: Passes, items: PassItems, counters: Counters, first: int, taken: int) -> None:
        self._passes = passes
        self._counters = counters
        self._first = first
        self._items = items
        self._batches = islice(self._read_batches(), taken, None)
        self._ahead: list[Any] = []
        self._is_in_order = False
        self.taken = taken
        self.position = first
        """The number of batches that one machine would have had."""
        self._begin_stride()
        if accumulation := counters.get_accumulation():
            passes.divider.shape.declare(accumulation, accumulation - 1)
        self._pass: Any = passes.run(self, first, self._describe_batch_intervals(), self._skip)

    def _describe_batch_intervals(self) -> LoopSource:
        """Return the batches after which the framework does something, which a divided step must not skip."""
        intervals = [each for each in self._counters.list_intervals() if each.counts_batches and each.period > 0]
        stops = [Stop(INDEX, self._first - 1 - each.value, each.period) for each in intervals if each.kind != "log"]
        return LoopSource([], within_steps=stops)

    def take_step(self) -> list[tuple[Any, float]]:
        """Return the batches of a divided step at once, each with its scale; only the first one of a whole step."""
        divider = self._passes.divider
        taken = [(each, divider.scale) for each in islice(self, 1)]
        while divider.turns:
            taken.append((next(self), divider.scale))
        return taken

    @property
    def divider(self) -> Divider:
        """That of the passes."""
        return self._passes.divider

    def __iter__(self) -> Epoch:
        return self

    def __next__(self) -> Any:
        return next(self._pass)[1]

    def close(self) -> None:
        """End the pass, and release the loader's processes."""
        self._pass.close()
        del self._items, self._batches

    def _read_batches(self) -> Iterator[Any]:
        with suppress(StopIteration):
            while True:
                yield self._items.take(-1)  # at no position, since `take` below ends the epoch

    @property
    def is_done(self) -> bool:
        """Whether the last batch has been taken."""
        if self._items.length is None and self._is_in_order:
            self.look_ahead(self.position - self._first + 1)
        elif self._items.length is None and not self._ahead:  # only reading on reveals the end of a stream
            self._ahead = list(islice(self._batches, 1))
        return self._items.length is not None and self.position >= self._items.length

    @property
    def length(self) -> int | None:
        """See `Items.length`."""
        return None if self._items.length is None else self._items.length - self._first

    @property
    def last_reachable(self) -> int:
        """The furthest position at which the pass may go on without missing anything that the framework does."""
        batches, steps = self._measure_stride()
        positions = [self._items.last_reachable]
        for each in self._counters.list_intervals():
            size = batches if each.counts_batches else steps
            is_frequent_log = each.kind == "log" and each.period < SHORTEST_PERIOD
            is_done_by_others = each.kind != "end" and self._passes.skips_stops
            if each.period > 0 and size and not is_frequent_log and not is_done_by_others:
                distance = (-1 - each.value) % each.period
                positions.append(self.position + distance // size * batches)
        return min(positions) - self._first

    def take(self, position: int) -> Any:
        """See `Items.take`."""
        self._is_in_order = False
        if self.is_done:
            raise StopIteration
        batch = self._ahead.pop() if self._ahead else next(self._batches)
        self.taken += 1
        self.position = self._first + position + 1
        return batch

    @property
    def has_order(self) -> bool:
        """See `OrderedItems`, also for the next methods."""
        return isinstance(self._items, Items) and self._items.has_order

    def take_in_order(self, position: int, picks: Iterator[Pick]) -> Any:
        """Pass it on."""
        assert isinstance(self._items, Items)
        self._is_in_order = True
        batch = self._items.take_in_order(self._first + position, shift_picks(picks, self._first))
        self.position = self._first + position + 1
        return batch

    def look_ahead(self, end: int) -> None:
        """Pass it on."""
        if isinstance(self._items, Items):
            self._items.look_ahead(self._first + end)

    def count_rows(self, position: int) -> int:
        """Pass it on."""
        return self._items.count_rows(self._first + position) if isinstance(self._items, Items) else 0

    def cut(self, rows: int) -> None:
        """Pass it on."""
        if isinstance(self._items, Items):
            self._items.cut(rows)

    def _begin_stride(self) -> None:
        self._stride_position = self.position
        self._stride_step = self._counters.get_step()

    def _measure_stride(self) -> tuple[int, int]:
        """Return the batches and global steps of the last step; Lightning counts one for each optimizer."""
        return self.position - self._stride_position, self._counters.get_step() - self._stride_step

    def _skip(self, skipped_batches: int, skipped_steps: int) -> None:
        if skipped_batches and not skipped_steps:
            self._counters.skip_micro_batches(skipped_batches)
            return
        batches, steps = self._measure_stride()
        self.position += skipped_batches
        self._counters.skip(skipped_batches, skipped_batches // batches * steps)
        self._begin_stride()


class Epochs:
    """The epochs within the innermost `quorate.distributed`.

    Args:
        hook_owners: The callbacks and other objects whose methods may test the counters.
        stack: A stack that is closed when training ends.
        calls_schedulers: False if `Counters.skip` does that.
    """

    def __init__(
        self, counters: Counters, hook_owners: Iterable[object], stack: ExitStack, calls_schedulers: bool = True
    ) -> None:
        self._calls_schedulers = calls_schedulers
        self._work = OPEN.get()[-1]
        self._counters = counters
        self._hook_owners = hook_owners
        self._clock = self._work.script.clock
        self.processes = self._work.processes
        self._warn = self.processes.warn
        self.current: Epoch | None = None
        self._passes: Passes | None = None
        optimizer = self._work.script.optimizers[0]
        self._resumed_taken = optimizer.param_groups[0].pop(BATCHES_KEY, None)
        stack.enter_context(optimizer.register_state_dict_post_hook(self._save))
        stack.callback(self.end)

    def _save(self, optimizer: Any, state: dict[str, Any]) -> None:
        if self.current is not None:
            state["param_groups"][0][BATCHES_KEY] = self.current.taken

    def set_clock(self) -> None:
        """Set the clock to the global step, since a checkpoint may have been saved without `split_work`."""
        self._clock.time = self._counters.get_step()

    @property
    def has_own_data(self) -> bool:
        """Whether this worker is a party, whose epochs are those over all parties' data."""
        return self._work.has_own_data

    def count_batches(self, loader: Any) -> int:
        """Return the length that a party's loader would have with all parties' data; the first call is a collective."""
        return self._work.count_items(loader)

    def set_length(self, steps: int, own_steps: int | None = None) -> None:
        """Tell the loop the steps that follow from that, and from the party's own loader, before the first epoch."""
        self._work.own_length = own_steps
        self._work.length = steps

    def can_split(self, loader: Any) -> bool:
        """Return whether all processes have the whole data. The first call is a collective, and starts the clock."""
        if self._passes is None:
            stops = [Stop(STEPS, 0, each.period) for each in self._counters.list_intervals()]
            self._passes = self._work.open_passes(loader, LoopSource(stops), self._calls_schedulers)
            if self._passes is not None:
                self._check_script(loader)
                if self._work.compared > 1:
                    self._work.ask_about_division("a script for DDP may divide its batch")
        return self._passes is not None

    def begin(self, loader: Any, first: int, length: int | None = None) -> Epoch:
        """Begin an epoch at one machine's batch `first`; `length` may limit a party's."""
        passes = self._passes
        assert passes is not None
        taken = 0
        if first:
            self._clock.passes = max(0, self._clock.passes - 1)  # the interrupted pass keeps its order
        if first and (passes.place.share is None or not passes.place.share.cursor.taken):  # or else the server knows
            taken = self._resumed_taken or ceil(first / passes.place.size)
        self.current = Epoch(passes, self._work.deal(passes, loader, length), self._counters, first, taken)
        return self.current

    def end(self) -> None:
        """End the current epoch, if there is one."""
        if self.current is not None:
            self.current.close()
        self.current = None

    def _check_script(self, loader: Any) -> None:
        if not self._work.are_alike:  # a framework makes collective calls at these steps
            raise QuorateError(
                "the epochs differ between the processes, in their length or in the steps at which they log, validate"
                " or save",
                "give all the same data and intervals",
            )
        if hasattr(loader, "load_state_dict") or isinstance(loader, Iterator):
            raise QuorateError(
                f"`split_work` reads the data several times in an epoch, but a `{type(loader).__name__}` keeps its own"
                " position",
                "use a plain `DataLoader`, which also resumes in the middle of an epoch with `split_work`",
            )
        if _repeats_batches(loader):
            raise QuorateError(
                "the loader repeats each batch, as for the generations of TRL's trainers, so `split_work` would give"
                " the workers the same ones, and leave others out",
                "leave out `split_work`",
            )
        for each in self._counters.list_intervals():
            if each.kind != "end" and 0 < each.period < SHORTEST_PERIOD:
                effect = "leaves out the logs of skipped steps" if each.kind == "log" else "can skip few steps"
                self._warn(
                    f"with an interval of {each.period} for `{each.name}`, `split_work` {effect}; use"
                    f" {SHORTEST_PERIOD} or more"
                )
        for condition in _find_conditions(self._hook_owners):
            self._warn(
                f"{condition} may miss its step, since hooks don't run for the steps that `split_work` skips; compare"
                " with the next step that is due, as in `global_step >= due`"
            )


def _repeats_batches(loader: Any) -> bool:
    """Return whether a loader gives each of its first batches several times."""
    if not has_indices(loader):  # only its contents tell, so as few as possible are read
        with draw_in_common():
            runs = groupby(map(describe_item, islice(loader, _COMPARED)))
            lengths = [len(list(run)) for _, run in islice(runs, 2)]
        return len(lengths) == 2 and lengths[0] == lengths[1] > 1
    counts = Counter(map(repr, read_lap(get_sampler(loader), 0, _COMPARED)))
    repeated = sum(each for each in counts.values() if each > 1)
    return len(counts) > 1 and repeated >= counts.total() - 1


def _find_conditions(owners: Iterable[object]) -> Iterator[str]:
    """Yield the lines in the script's own classes that wait for an exact value of a counter."""
    for kind in dict.fromkeys(kind for each in owners for kind in type(each).__mro__):
        if kind.__module__.partition(".")[0] in _FOLLOWED_PACKAGES:
            continue
        for method in filter(inspect.isfunction, vars(kind).values()):
            with suppress(OSError, TypeError):  # its source is unknown
                for line in _CONDITION.findall(inspect.getsource(method)):
                    yield f"`{line.strip()}` in `{method.__qualname__}`"
