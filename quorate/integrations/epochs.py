"""A framework's epochs as passes of `quorate.split_work`, which may have a limit or resume in the middle."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from itertools import groupby, islice
from math import ceil
from typing import Any, Protocol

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
from quorate.loops.work.turns import Pick, shift_picks
from quorate.loops.work.work import OPEN

_COMPARED = 128  # batches among which repetitions are looked for


class Counters(Protocol):
    """The counters of a framework."""

    counts_micro_batches: bool
    """Whether it counts the other workers' micro-batches without running their iterations."""

    def get_step(self) -> int:
        """Return the global step."""

    def get_last_step(self) -> int:
        """Return the global step at which training ends; less than 1 if there is none."""

    def get_accumulation(self) -> int | None:
        """Return the batches of a step; None if the script's own code decides when it steps."""

    def skip(self, batches: int, steps: int) -> None:
        """Count the batches and global steps that a federation has done before this worker came."""


def require_flag(split_work: object) -> None:
    """Raise `QuorateError` unless the argument is a bool."""
    if not isinstance(split_work, bool):
        raise QuorateError(f"`split_work` must be True or False, got {split_work!r}", "split_work=True")


def keeps_loader_whole(split_work: bool, federation: object, settings: Mapping[str, Any]) -> bool:
    """Return whether Quorate deals out the batches; a script that has divided them needs its framework's shards."""
    return split_work and not (settings.get("already_divided") and federation is None)


def require_pooled_metrics(loop: Loop, decider: str, place: str) -> None:
    """Raise after a validation if something would decide by each party's own metric, and so differently at each."""
    party = loop._step.transport.party
    if party.own is not None and not (party.has_pooled or party.keeps_steps):
        raise QuorateError(
            f"{decider} would decide by this party's own metrics, and not by those of all parties' held-out rows",
            f"call `quorate.pool_metrics(loss=loss, samples=len(held_out))` in {place}, and monitor its result",
        )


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

    are_counts = False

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
        divider = passes.divider
        divider.runs_all_iterations = not counters.counts_micro_batches
        accumulation = counters.get_accumulation()
        if accumulation and counters.counts_micro_batches:
            divider.shape.declare(accumulation)
        elif accumulation:
            divider.shape.expect(accumulation)
        self._pass = passes.run(self, first, self._skip)

    def take_step(self) -> list[tuple[Any, bool]]:
        """Return the batches of a divided step at once, each with whether it is real; only the first of a whole one."""
        divider = self._passes.divider
        taken = [(each, divider.turn.role.is_real) for each in islice(self, 1)]
        while divider.turns:
            taken.append((next(self), divider.turn.role.is_real))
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
        """The furthest position at which the pass may go on; the last step is always computed."""
        batches, steps = self._measure_stride()
        positions = [self._items.last_reachable]
        left = self._counters.get_last_step() - self._counters.get_step()
        if left > 0 and steps:
            positions.append(self.position + (left - 1) * batches // steps)
        return min(positions) - self._first

    def reach(self, position: int) -> None:
        """See `PassItems`."""
        self._items.reach(self._first + position)
        self.position = self._first + position + 1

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
        """Return the batches and global steps since the last real step; Lightning counts one for each optimizer."""
        return self.position - self._stride_position, self._counters.get_step() - self._stride_step

    def _skip(self, skipped_batches: int, skipped_steps: int) -> None:
        batches, steps = self._measure_stride()
        self.position += skipped_batches
        self._counters.skip(skipped_batches, skipped_batches * steps // batches)
        self._begin_stride()


class Epochs:
    """The epochs within the innermost `quorate.distributed`.

    Args:
        stack: A stack that is closed when training ends.
        calls_schedulers: False if `Counters.skip` does that.
    """

    def __init__(self, counters: Counters, stack: ExitStack, calls_schedulers: bool = True) -> None:
        self._calls_schedulers = calls_schedulers
        self._work = OPEN.get()[-1]
        self._counters = counters
        self._clock = self._work.script.clock
        self.processes = self._work.processes
        self.repeated_steps = self._work.script.repeated_steps
        self.data_seed: int | None = None
        """That of the order of the data, if the framework has one for this purpose."""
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

    @property
    def draws_batches(self) -> bool:
        """Whether Quorate chooses each batch's rows, so that a loss must not depend on the step's other batches."""
        return self._work.draws_batches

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
            self._passes = self._work.open_passes(loader, self._calls_schedulers)
            if self._passes is not None:
                self._check_script(loader)
                if self.data_seed is not None:
                    self._passes.place = self._passes.place._replace(seed=self.data_seed)
                self._passes.wait_for_slowest("the loop is a framework's; with `federation=`, nobody waits")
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
        if not self._work.are_alike:  # a framework makes collective calls at their ends
            raise QuorateError("the epochs of the processes differ in their length", "give all the same data")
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
