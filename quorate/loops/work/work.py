"""What `quorate.split_work` knows of an open loop, and what it does before and after each pass."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from contextvars import ContextVar
from functools import partial
from math import ceil
from os.path import basename
from typing import Any

import torch
from torch.utils.data import DataLoader

from quorate.core.errors import QuorateError
from quorate.core.prng import Rand
from quorate.core.torch_internals import get_parameter_table, list_inner_schedulers
from quorate.loops.script.epoch_count import count_epochs
from quorate.loops.script.same_data import is_split
from quorate.loops.script.schedulers import Schedulers, ends_after
from quorate.loops.script.script_objects import ScriptObjects, find_length
from quorate.loops.script.variables import list_variables
from quorate.loops.step.step import Step
from quorate.loops.work.data_check import Verdict, compare_data, require_no_overlap, require_same_numbering
from quorate.loops.work.divider import Divider
from quorate.loops.work.in_order import begin_own_pass, describe_own_order
from quorate.loops.work.items import Counts, Items, PassItems, is_sequence
from quorate.loops.work.loaders import has_indices, keeps_position
from quorate.loops.work.own_data import OwnPasses
from quorate.loops.work.own_schedules import Stretched, follow_own_loaders, has_length
from quorate.loops.work.passes import Passes, Stride
from quorate.loops.work.pauses import Pauses
from quorate.loops.work.prepared_schedules import follow_processes
from quorate.loops.work.progress import Progress
from quorate.loops.work.streams import Begun
from quorate.loops.work.validation_draws import ValidationDraws
from quorate.loops.work.weights import CURRENT, Weight
from quorate.loops.work.wrappers import find_first_count, forget_unused_iterators, is_bar, shuffle_again

OPEN: ContextVar[tuple[Work, ...]] = ContextVar("work", default=())
"""Those of the contexts of `quorate.distributed` that are open."""
UNSPLIT: list[tuple[str, int]] = []
"""The file and the line where `split_work` has last returned its argument."""
_NEARLY_ALL = 0.9  # of `steps`, which a script may have only estimated
_NOTES = {
    Verdict.SPLIT: (
        "each process has its own part of the data, so `split_work` leaves its passes and rates as they are. As with"
        " DDP, fewer steps with more samples may end worse than one machine. For its result, give all the same loader,"
        " without a `DistributedSampler` or `accelerator.prepare`, and seed whatever generates or splits the data."
        ' If all have the same data already, pass `data="same"`'
    ),
    Verdict.OTHER_DRAWS: "each process draws its samples at random by itself, so their batches are independent draws",
    Verdict.UNKNOWN: "the samples can't be compared between the processes, so they are assumed to be the same",
}
_SPLIT_OVER_NODES = (
    "each node has its own part of the data, so `split_work` leaves its passes and rates as they are. For the result of"
    " one node in fewer steps, divide the data only within each node, as by `DistributedSampler(data,"
    " num_replicas=mesh.size(), rank=mesh.get_local_rank())` with the mesh of `fully_shard`"
)
_OWN_DIVISION = (
    "but with `split_work` the batch of each process counts as one machine's. If you divide the batch or the"
    " accumulation by the number of processes, leave that out, or pass `already_divided=True`"
)
_WHOLE_LOADER = (
    "with `already_divided=True`, the processes' batches together are one machine's, but each has the whole loader",
    "give the loader a `DistributedSampler`, as for DDP; or leave out that argument, and don't divide the batch",
)
_OTHER_ORDER = (
    "the processes have the same data in different orders, so in a pass, some samples would train twice, and others not"
    " at all",
    "give the shuffle a seed, as by `random.seed(0)` before it or by `.shuffle(seed=0)` for a data set, and sort lists"
    ' of files and sets. If independent draws are good enough, add the setting `data="same"`',
)
_OTHER_START = (
    "the iterator of `quorate.split_work` begins with another item on each process. It can't be read twice, so it is"
    " unknown whether they have the same data in different orders, or each has a part",
    'pass `data="same"` or `data="split"` to `quorate.distributed`',
)
_BARE_OFFSETS = (
    "the loop's only variable is an offset into the data. Each worker gets other offsets, and some of them twice, so a"
    " log, validation or save under a condition on that variable would come at wrong times",
    "write `for index, offset in quorate.split_work(enumerate(range(...)))`, and use `index` in conditions",
)
_MERGED_STEPS = (
    "each process has its own part of the data, and the scheduler is called {processes} times in each step. One step"
    " would thus replace {processes} of one machine's schedule, without a higher learning rate",
    "give `split_work` the whole loader; with Accelerate, leave it out of `accelerator.prepare`, and multiply the"
    ' schedule\'s warm-up and length by `accelerator.num_processes`. To train as DDP does, pass `data="split"` to'
    " `quorate.distributed`",
)
_OWN_STEPS = (
    "Opacus counts this party's batches, so `split_work` leaves its passes as they are. If its loop ends before the"
    " others', the run goes on without its data"
)
_TRAINED_IN_EVAL_MODE = (
    "this pass began in evaluation mode, so `split_work` took it for a validation, and every worker has trained on all"
    " its batches. Later passes are divided again; to avoid this, call `model.train()` before each epoch"
)
_USED_UP = (
    "a pass of `quorate.split_work` has got no item from its iterator. The workers need more items than one machine, so"
    " an earlier pass may have used it up",
    "give `quorate.split_work` a loader or a list, which can begin again",
)
_OWN_BATCHES = (
    "take the batches from the pass, as in `for step, batch in quorate.split_work(enumerate(loader))`, or draw them"
    " from the global generators within the loop"
)


def _explain_wrong_length(scheduler: Any, calls: int, workers: int) -> tuple[str, str] | None:
    """Return a problem and its remedy if a schedule differs from a run's calls by the number of processes."""
    if ends_after(scheduler, calls):  # a cosine would end again after three times as many
        return None
    if ends_after(scheduler, calls * workers):
        return (
            f"the run makes only {calls} of the {calls * workers} calls of the learning rate's schedule",
            "if its length is multiplied by the number of processes, as in `* accelerator.num_processes`, leave that"
            " out, or pass the scheduler to `accelerator.prepare`",
        )
    if ends_after(scheduler, calls // workers):
        return (
            f"the learning rate's schedule ends after {calls // workers} of the run's {calls} calls",
            "Accelerate calls a prepared scheduler once for each process, so multiply its length by"
            " `accelerator.num_processes`; or don't divide it by that number",
        )
    return None


class Work:
    """The passes of one `quorate.distributed`.

    Args:
        loop: The object that the script has got.
        length: The argument `steps`.
        knows_torchrun: Whether the script has made its own process group.
    """

    def __init__(
        self, loop: object, step: Step, objects: ScriptObjects, length: int | None, knows_torchrun: bool = False
    ) -> None:
        self.loop = loop
        self._step = step
        self._pauses = Pauses(step)
        self.processes = step.transport.processes
        self.weight = Weight()
        self.passes: Passes | None = None
        self.script = step.script
        self._objects = objects
        self.length = length
        self.own_length: int | None = None
        """The steps that a framework has expected from a party's own loader."""
        self._knows_torchrun = knows_torchrun
        self._stack = ExitStack()
        self._has_compared = False
        self._has_checked_lengths = False
        self._has_known_length = False
        self._has_one_order = False  # by the loader's own generators
        self.compared = 1
        """The processes that have compared their data."""
        self.are_alike = True
        """Whether the passes have one length on all processes."""
        self._trains_in_eval_mode: bool | None = None
        self._body_sets_mode = False
        self._begun = 0  # passes, also those over split data
        self._is_open = False
        self._has_read_iterator = False  # in the last pass, and so faster than one machine would
        self._own: OwnPasses | None = None
        self._party = step.transport.party
        if self._party.own is not None and not self._party.keeps_steps:
            processes = len(self.processes.gather(None)) if step.transport.has_server else 1
            self._own = OwnPasses(self._party, processes, self.script.given.epochs)
        self._stretched: list[Any] = []
        if step.transport.has_server and UNSPLIT:
            self._watch_early_call(*UNSPLIT.pop())

    def _watch_early_call(self, file: str, line: int) -> None:
        """Refuse steps outside a pass, after a call of `split_work` that has returned its argument."""

        def require_pass(*_: object) -> None:
            if not self._has_compared:
                raise QuorateError(
                    f"`quorate.split_work` at {basename(file)}:{line} came before the federation was known, and so has"
                    " no effect",
                    "call it within the `with`",
                )

        self._stack.enter_context(self.script.optimizers[0].register_step_pre_hook(require_pass))

    @contextmanager
    def open(self) -> Iterator[None]:
        """Serve the calls of `split_work` within this context."""
        with self._stack:
            self._stack.callback(forget_unused_iterators)
            self._stack.callback(OPEN.set, OPEN.get())
            self._stack.callback(CURRENT.set, CURRENT.get())
            self._stack.callback(setattr, self, "_is_open", False)
            OPEN.set((*OPEN.get(), self))
            CURRENT.set(self.weight)
            self._is_open = True
            yield

    def open_passes(self, iterable: Any, calls_schedulers: bool = True) -> Passes | None:
        """Return the loop's passes; None if the data are split already. The first call is a collective.

        Args:
            calls_schedulers: False if a framework calls them for the skipped steps.
        """
        if not self._has_compared:
            self._has_compared = True
            self.script.may_repeat_data = False
            if self._party.own is None:
                verdict = self._compare_shards(self._compare_workers(iterable))
            else:
                verdict = Verdict.SAME if self._own is not None else Verdict.SPLIT
            if self._party.keeps_steps and self._party.own is not None:
                self.processes.log(_OWN_STEPS)
            elif verdict in _NOTES:
                notes = _NOTES if self.processes.shards == 1 else _NOTES | {Verdict.SPLIT: _SPLIT_OVER_NODES}
                if verdict != Verdict.SPLIT or not self.script.division.is_given:
                    self.processes.log(notes[verdict])
            self.script.facts = self.script.facts._replace(data="split" if verdict == Verdict.SPLIT else "same")
            if verdict != Verdict.SPLIT:
                schedulers = self._objects.list_schedulers(self.script.optimizers)
                if self._own is not None:
                    schedulers = self._stretch_schedules(self._own, iterable, schedulers)
                schedulers = schedulers if calls_schedulers else []
                place = self._step.begin_clock()
                if self.script.clock.was_loaded and self.script.clock.time and self._own is None:
                    follow_processes(self._objects.accelerator, self.script.clock.time, self.processes.log)
                gradients = self._step.gradients
                divider = Divider(self.script, gradients.inner or gradients, place, self.processes)
                divider.start(self._stack)
                arguments = (place, schedulers, self.length, self.weight, divider)
                self.passes = Passes(self.script, self._step.transport, *arguments)
                self.passes.report.came_too_late = self._step.transport.is_over
                self.passes.on_stride = self._require_right_lengths
                self._step.on_finish = self._finish
        return self.passes

    @property
    def has_own_data(self) -> bool:
        """Whether a pass is longer than this party's data."""
        return self._own is not None

    @property
    def draws_batches(self) -> bool:
        """Whether a `Sampler` chooses the rows of each batch."""
        return self._party.sampler is not None

    def count_items(self, iterable: Any) -> int:
        """Return the length of a pass over an iterable; a party's first call waits for the others'."""
        length = len(iterable)
        data = iterable.iterable if is_bar(iterable) else iterable
        if self._own is None or self.is_validation() or self._own.counts_steps(data):
            return length
        return self._own.count_items(data)

    def _stretch_schedules(self, own: OwnPasses, iterable: Any, schedulers: Sequence[Any]) -> list[Any]:
        """Return what stands for a party's schedulers in the run's epochs."""
        data = iterable.iterable if isinstance(iterable, Begun) else iterable
        if own.counts_steps(data):
            return list(schedulers)
        items = own.count_items(data)
        own_items = find_length(data) or items
        epochs = self.script.given.epochs or count_epochs()
        self.script.facts = self.script.facts._replace(epochs=epochs)
        if epochs and own_items < items and self.length == epochs * own_items:
            raise QuorateError(
                f"`steps` is {self.length}, as for {epochs} epochs over this party's loader, but an epoch over all"
                f" parties' data has {items} batches",
                "leave out `steps`",
            )
        advice = "; to show progress, use `len(quorate.split_work(loader))` in place of `len(loader)`"
        self._party.log(
            f"an epoch over all parties' data has {items} batches, and this party's loader has {own_items}"
            + (advice if self._begun else "")  # a framework has been given that length
        )
        pooled = [self.length, epochs and epochs * items]
        self._stretched = follow_own_loaders(self._party, schedulers, own_items, own.has_equal_lengths, pooled)
        self._party.has_own_schedules = bool(self._stretched)
        return [self._stretch(each, own_items / items) if self._is_stretched(each) else each for each in schedulers]

    def _stretch(self, scheduler: Any, share: float) -> Stretched:
        if self.length and self.own_length and has_length(scheduler, self.own_length):
            share = self.own_length / self.length  # either may be cut off by a limit of the steps
        return Stretched(scheduler, share, self.script.clock, self._stack)

    def _is_stretched(self, scheduler: Any) -> bool:
        """Return whether a scheduler, or one that holds it, is stretched."""
        inner = [part for each in self._stretched for part in list_inner_schedulers(each)]
        return any(scheduler is each for each in (*self._stretched, *inner))

    def _compare_shards(self, verdict: Verdict) -> Verdict:
        """Return one verdict for the processes of a sharded model, which need one clock, or none."""
        if self.processes.shards == 1:
            return verdict
        return Verdict(max(self.processes.gather(verdict.value)))

    def _compare_workers(self, iterable: Any) -> Verdict:
        gather = self.processes.gather_replicas
        plain = iterable.iterable if isinstance(iterable, Begun) else iterable
        self.script.loader = plain if isinstance(plain, DataLoader) else None
        first = find_first_count(plain)
        order = describe_own_order(plain) if has_indices(plain) else []
        own = [is_split(plain, self.processes.shards), first, find_length(plain), order]
        are_split, firsts, shapes, orders = zip(*gather(own), strict=True)
        self._has_one_order = all(each == orders[0] for each in orders) and not self._step.transport.has_server
        self.compared = len(shapes)
        self.are_alike = all(each == shapes[0] for each in shapes)
        if self.script.given.data is not None:
            self.script.has_same_data = self.script.given.data == "same"
            return Verdict.SAME if self.script.has_same_data else Verdict.SPLIT
        if len(shapes) > 1:
            require_same_numbering(dict(list_variables()), gather)
        if any(are_split) or len(set(firsts)) > 1:
            return Verdict.SPLIT
        if self.script.division.is_given and first is None and len(shapes) > 1 and has_indices(plain):
            raise QuorateError(*_WHOLE_LOADER)
        if len(shapes) == 1:
            return Verdict.SAME
        if isinstance(plain, range) or first is not None:
            require_no_overlap(dict(list_variables()), gather)
        if first is not None:
            return Verdict.SAME
        is_indexed = is_sequence(iterable) or has_indices(iterable) or isinstance(iterable, Begun)
        verdict = compare_data(iterable if is_indexed else Begun(iterable), gather)
        if verdict == Verdict.OTHER_ORDER:
            raise QuorateError(*_OTHER_ORDER)
        if verdict == Verdict.OTHER_START:
            if not self._knows_torchrun:  # without its own process group, a script rarely takes a part by its rank
                raise QuorateError(*_OTHER_START)
            return Verdict.SPLIT
        self.script.has_same_data = verdict == Verdict.SAME and not isinstance(plain, range)
        return verdict

    def _finish(self, own_seconds: float) -> None:
        workers = self.processes.workers
        assert self.passes is not None
        self.passes.report.finish(own_seconds, workers, self._is_cut_off(), self.script.division.gives_one_machine_step)
        if not self._has_known_length:  # a known one was compared at the start, and a run may stop early
            for problem, remedy in self._find_wrong_lengths(strides_left=0):
                self.script.findings.defer("schedule length", problem, remedy, has_done_harm=True)

    def _find_wrong_lengths(self, strides_left: int) -> Iterator[tuple[str, str]]:
        """Yield the problem and the remedy of each schedule that seems to be built for DDP."""
        assert self.passes is not None
        calls = self.passes.calls
        workers = self.processes.workers
        may_be_wrong = self._knows_torchrun and not self._stretched and workers > 1 and calls.follows_scheduler
        if not may_be_wrong or self.script.findings.is_accepted("schedule length"):
            return
        for each in calls.schedulers:
            total = getattr(each, "last_epoch", 0) + strides_left * calls.count_regular(each)
            if found := _explain_wrong_length(each, total, workers):
                yield found

    def _require_right_lengths(self, stride: Stride, position: int, items: PassItems) -> None:
        """Compare the schedules with the run's length once, as soon as their calls in each step are known."""
        assert self.passes is not None
        if self._has_checked_lengths or not (self._knows_torchrun and self.passes.calls.follows_scheduler):
            return
        self._has_checked_lengths = True
        if self.length is not None:
            strides_left = (self.length - self.script.clock.time) // stride.steps
        elif items.length is not None and (epochs := count_epochs() or int(items.are_counts)):
            strides_left = ceil((items.length - position) / stride.items)
            strides_left += (epochs - self._begun) * ceil(items.length / stride.items)
        else:
            return
        if strides_left <= 0:
            return
        self._has_known_length = True
        for problem, remedy in self._find_wrong_lengths(strides_left):
            if self.length is None:
                remedy += ". If the run has another length, give that as `steps`"
            self.script.findings.require_accepted("schedule length", problem, remedy)

    def _is_cut_off(self) -> bool:
        """Return whether the loop has ended before its run, as after a time limit."""
        if self._step.transport.has_server:
            return not self._step.transport.is_over
        return self.length is not None and self.script.clock.time < _NEARLY_ALL * self.length

    def _is_in_training_mode(self) -> bool:
        return any(each.training for each in self.script.model.modules() if get_parameter_table(each))

    def _note_mode(self, is_training: bool) -> None:
        # If a body calls `train()` before its step, its later passes may begin in evaluation mode.
        self._body_sets_mode |= is_training and self._begun == 1 and not self.script.clock.made
        if is_training and self._pauses.draws is not None:
            self._pauses.draws.end_validation()

    def is_validation(self) -> bool:
        """Return whether a pass that begins now is not for training, as in a loop that serves both."""
        mode_tells = self._trains_in_eval_mode is False and not self._body_sets_mode
        is_evaluating = mode_tells and not self._is_in_training_mode()
        return is_evaluating or (not torch.is_grad_enabled() and not self._trains_in_eval_mode)

    def run_validation(self, iterable: Iterable[Any]) -> Iterator[tuple[int, Any]]:
        """Yield all items, each after its position."""
        made = self.script.clock.made
        yield from enumerate(iterable)
        if self.script.clock.made > made:
            self._trains_in_eval_mode = True
            self.processes.log(_TRAINED_IN_EVAL_MODE)
            self.end_late_steps()

    def run_pass(
        self, iterable: Any, begun: Iterator[Any] | None, progress: Progress, start: int | None
    ) -> Generator[tuple[int, Any]]:
        """Yield this process's items of a pass, each after its position; afterwards, the workers are one script.

        Args:
            begun: An iterator of the iterable that the pass must continue.
            progress: How far earlier passes have come in the same iteration over the iterable.
            start: See `Passes.run`.
        """
        if self._trains_in_eval_mode is None:
            self._trains_in_eval_mode = not self._is_in_training_mode()
            self.script.uses.on_mode = self._note_mode
            self.script.uses.watch_mode(self.script.model, self._stack)
        self._begun += 1
        number = self._begun
        self._pauses.begin_pass()
        is_counting = find_first_count(iterable) is not None
        if self._own is not None:
            is_counting = self._own.counts_steps(iterable)
        data = iterable
        if self._own is None and not (is_counting or is_sequence(iterable) or has_indices(iterable)):
            data = Begun(iterable, begun)
        is_first = not self._has_compared
        passes = self.open_passes(data)
        seed = None
        if passes is None or (self._own is None and is_split(iterable, self.processes.shards)):
            schedulers = self._objects.list_schedulers(self.script.optimizers) if is_first else []
            items = self._run_as_it_is(data, progress, Schedulers(schedulers))
        else:
            if isinstance(iterable, range) and iterable.step > 1 and start is None and self._own is None:
                raise QuorateError(*_BARE_OFFSETS)
            if is_first:
                self._begin_script(passes, is_counting)
            # A loop over steps may draw its batches between the passes, too, and these must differ.
            seed = None if is_counting else Rand(passes.place.seed).fold("between", number).seed % (1 << 32)
            items = self._run_by_clock(passes, data, progress, start)
        try:
            is_regular = yield from items
        except GeneratorExit:
            if self._is_open and number == self._begun:
                self._pauses.leave_pass(seed)
                self._expect_validation(is_counting)
            raise
        self._pauses.end_pass(is_regular and self.are_alike, seed)
        self._expect_validation(is_counting)
        if passes is not None:
            passes.catch_up()

    def _expect_validation(self, is_counting: bool) -> None:
        """Leave common random numbers to a validation after a pass over steps; after other passes, all draws are."""
        if self._pauses.draws is not None and is_counting:
            self._pauses.draws.expect(-1)

    def end_late_steps(self) -> None:
        """Show the common model after steps that were no part of a pass, such as those of batches loaded ahead."""
        if self.script.has_own_model():
            self._pauses.leave_pass(None)

    def _begin_script(self, passes: Passes, is_counting: bool) -> None:
        """Begin what only a script's own loop needs; a framework knows when it validates."""
        script = self.script
        repeats = passes.divider.repeats
        self._pauses.draws = ValidationDraws(script.clock, script.between_passes, passes.place.seed, repeats.device)
        repeats.outputs.after_call = self._pauses.draws.note_call
        if is_counting:
            script.same_batch_remedy = _OWN_BATCHES
            shuffle_again(value for _, value in list_variables())
        if self._knows_torchrun:
            self.ask_about_division("the script has its own process group")

    def ask_about_division(self, reason: str) -> None:
        """Name the argument for a script that may have divided its batch by the number of processes."""
        if self.processes.shards == 1 and not self.script.division.is_given:
            self.processes.log(f"{reason}, {_OWN_DIVISION}")

    def _run_as_it_is(self, data: Any, progress: Progress, watched: Schedulers) -> Any:
        """Yield all items, and return whether each step has taken equally many."""
        clock = self.script.clock
        made = clock.made
        strides: set[int] = set()
        pending = 0
        positions = watched.get_positions()
        begin = data.resume if isinstance(data, Begun) else partial(iter, data)
        for pair in enumerate(progress.resume_undivided(begin)):
            yield pair
            pending += 1
            if clock.made > made:
                if not strides:
                    self._check_schedule(positions, watched.get_positions(), clock.made - made)
                strides.add(pending)
                made = clock.made
                pending = 0
        is_finite = find_length(data.iterable if isinstance(data, Begun) else data) is not None
        return is_finite and len(strides) == 1 and not pending

    def _check_schedule(self, before: Sequence[int], after: Sequence[int], steps: int) -> None:
        """Refuse a schedule that is one machine's, though each step has the batches of all processes.

        Other scripts with split data are not refused: their settings may have been chosen for all processes.
        """
        calls = [last - first for first, last in zip(before, after, strict=True)]
        is_meant = self.script.given.data is not None or self.script.division.is_given
        if self.compared > 1 and self.compared * steps in calls and not is_meant:
            raise QuorateError(_MERGED_STEPS[0].format(processes=self.compared), _MERGED_STEPS[1])

    def _run_by_clock(self, passes: Passes, data: Any, progress: Progress, start: int | None) -> Any:
        """Yield this process's items, and return whether no process can have made more steps."""
        items = progress.resume(partial(self._deal_to_script, passes, data, progress.has_iterator))
        follows_iterator = self._has_read_iterator
        self._has_read_iterator = isinstance(data, Begun) and isinstance(data.iterable, Iterator)
        with closing(passes.run(items, start)) as iterations:
            for pair in iterations:
                self._pauses.begin_iteration(pair[0])
                try:
                    yield pair
                finally:
                    if self._is_open:
                        self._pauses.end_iteration()
                del pair
        if isinstance(data, Begun):
            seed = Rand(passes.place.seed).fold("end", self._begun).seed
            data.exhaust(max(items.length or 0, find_length(data.iterable) or 0), seed)
        if follows_iterator and self._has_read_iterator and items.length == 0:
            raise QuorateError(*_USED_UP)
        self.script.clock.cursor = []
        return passes.is_regular

    def _deal_to_script(self, passes: Passes, data: Any, has_iterator: bool) -> PassItems:
        """Return `deal`, unless the items are the counts of the run's steps."""
        first = find_first_count(data)
        if first is None or (self._own is not None and not self._own.counts_steps(data)):
            keeps_order = self._has_one_order and passes.divider.is_in_order and has_indices(data)
            if keeps_order and not has_iterator:
                begin_own_pass(data)
            return self.deal(passes, data, keeps_order=keeps_order)
        self.script.clock.cursor = []
        return Counts(first, find_length(data))

    def deal(self, passes: Passes, data: Any, length: int | None = None, keeps_order: bool = False) -> PassItems:
        """Return this process's items of a new iteration over some data; `length` may limit a party's."""
        clock = self.script.clock
        cursor, clock.cursor = clock.cursor, []
        if self._own is not None:
            return self._own.begin(data, length, self.length)
        if isinstance(data, Begun) and keeps_position(data.iterable):
            if cursor:
                clock.passes -= 1
                self.processes.log(f"the loader is taken to continue after item {cursor[0]}, as it was saved")
            return Items(data, passes.place, clock.passes, cursor, on_take=self._save_cursor)
        items = Items(data, passes.place, clock.passes, keeps_order=keeps_order)
        if items.shares_first:
            self.script.same_batch_remedy = ""
        return items

    def _save_cursor(self, cursor: list[int]) -> None:
        self.script.clock.cursor = cursor
