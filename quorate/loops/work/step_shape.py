"""Finds out in a loop's first steps whether its steps can be divided, and into which pieces."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import ceil
from typing import Any, NamedTuple

from torch.optim import Optimizer

from quorate.loops.work.accumulation import AccumulationWatch, has_gradients
from quorate.loops.work.cadence import Cadence
from quorate.loops.work.stops import LoopSource
from quorate.training.division import Division, Pieces

_PATIENCE = 8  # steps that are begun whole, after which a loop whose steps keep differing is left as it is
_OWN_COUNTER = (
    "the script counts them by itself; take the count from the pass, as in `for index, batch in"
    " quorate.split_work(enumerate(loader))` with `if (index + 1) % accumulation == 0:`"
)
_SAME_BATCHES = "all workers compute the same ones"
_NOT_DIVIDED = "each worker computes all {count} micro-batches of a step, which gains less than dividing them, since {}"
_INNER_LOOP = (
    "an iteration has {count} backward passes before its step. If these are micro-batches, the workers end sooner if"
    " they divide them; write the inner loop as `for ... in quorate.split_step(...)`"
)
_FEWEST = (
    "each worker runs at least {fewest} of a step's {count} iterations, since the script does something only in some of"
    " them, as under `if index % {count} == 0:`; do that in the iteration of the step, and the workers may end sooner"
)
_UNEQUAL = (
    "{processes} processes can't share {count} micro-batches equally, so some repeat one without any weight. A count"
    " over all processes, such as TRL's `num_tokens`, includes these. A multiple of {processes} avoids that"
)
_NO_ROWS = "`cut_batches` has no effect, since only a `DataLoader` with a `batch_size` and a length can cut its batches"


class Stepped(NamedTuple):
    """A step that has been made with all its iterations.

    Args:
        items: The number of its iterations.
        last: The count of the last one; None if the script gets no counts.
        ends_pass: Whether that is the last one of the pass.
        rows: Those of a batch if the loader can cut it; otherwise 0.
    """

    items: int
    last: int | None
    ends_pass: bool
    source: LoopSource
    rows: int = 0


class StepShape:
    """Tells its findings to a `Division`.

    Args:
        processes: Those that share the data, if their number is fixed; otherwise 0.
    """

    def __init__(
        self, division: Division, optimizers: Sequence[Optimizer], processes: int, log: Callable[[str], None]
    ) -> None:
        self._division = division
        self._optimizers = optimizers
        self._processes = processes
        self._log = log
        self._told: set[str] = set()
        self._watched = 0  # steps since the observation has begun
        self._last = 0  # the iterations of the last whole step
        self._counts: list[int] = []  # of the counters before the present step
        self.usual = 0
        """The iterations of a step that have been judged."""
        self.counters: Sequence[Any] = ()
        """The result of `find_counters` for the script."""
        self.has_same_batches: Callable[[], bool] = bool
        """Returns whether all workers are known to have computed the same first batch."""
        self.watch: AccumulationWatch | None = None
        """That of the present step, while the steps are observed."""
        self.cadence: Cadence | None = None
        """That of a loop whose iterations are micro-batches that can be divided."""
        self.inner = 0
        """The micro-batches of an inner loop that can be divided."""
        self.inner_watch: AccumulationWatch | None = None
        """That of the present step's first inner loop, while the steps are observed."""
        self.rows = 0
        """Those of a batch that can be cut."""
        self.observe()

    def observe(self) -> None:
        """Make the next steps whole, and judge them anew."""
        self._division.is_observing = self._division.setting and not self._division.is_given
        self._division.divided_steps = 0
        self._watched = 0
        self.cadence = None
        self.inner = 0
        self.rows = 0

    def declare(self, items: int, last: int) -> None:
        """Learn the accumulation of a framework, which is known to be a plain sum."""
        division = self._division
        may_be_cut = items == 1 and division.may_cut and self.usual <= 1
        if not division.setting or division.is_given or may_be_cut:
            return
        if items == 1:
            self._settle(1)
            return
        if self.cadence is None or self.cadence.items != items:
            self._settle(items, Pieces(items, micro_batches=items))
        self.cadence = Cadence(items, last)

    def begin_step(self) -> None:
        """Note that the script begins a step."""
        self._watched += 1
        if self._division.is_observing and self._watched > _PATIENCE:
            self._settle(self._last)
        self.watch = AccumulationWatch(self._optimizers) if self._division.is_observing else None
        self.inner_watch = None
        self._counts = [each.step for each in self.counters]

    def end_step(self, step: Stepped) -> None:
        """Judge a step that was not divided, if it is like the last one."""
        if step.ends_pass and step.items < self._last:
            return
        is_repeated = step.items == self._last
        self._last = step.items
        if self.watch is None:
            if is_repeated and step.items != self.usual:
                self.usual = step.items
                self.observe()
            return
        cadence = self._find_cadence(step)
        if self.inner_watch is not None and step.items == 1:
            self._judge_inner_loop(self.inner_watch)
        elif step.items > 1 and (is_repeated or (cadence and cadence.is_shown_by(step.source.stops))):
            self._judge_iterations(self.watch, cadence, step)
        elif step.items == 1 and is_repeated:
            self._judge_batch(self.watch, step)

    def refuse_own_counter(self) -> None:
        """Learn that a step has not come at the count at which it was expected, but after as many iterations."""
        self._refuse(self.usual, _OWN_COUNTER)

    def tell_of_padding(self, processes: int) -> None:
        """Say once if some of the processes that average their gradients have a smaller share than the others."""
        count = self._division.pieces.micro_batches
        if count > 1 and count % processes:
            self._tell(_UNEQUAL.format(processes=processes, count=count))

    def _find_cadence(self, step: Stepped) -> Cadence | None:
        zeroes_first = has_gradients(self._optimizers)
        for counter, before in zip(self.counters, self._counts, strict=False):
            if counter.step - before == step.items:
                return Cadence(step.items, counter.step - 1, counter)
        return None if step.last is None else Cadence(step.items, step.last, zeroes_first=zeroes_first)

    def _judge_iterations(self, watch: AccumulationWatch, cadence: Cadence | None, step: Stepped) -> None:
        source = step.source
        problem = watch.find_problem()
        for line in filter(None, (*source.unknown, source.limit)):
            problem = f"{line} needs every iteration"
        if cadence is None:
            problem = _OWN_COUNTER
        elif self.has_same_batches():
            problem = _SAME_BATCHES
        if problem or cadence is None:
            self._refuse(step.items, problem)
            return
        fewest = cadence.count_fewest(step.last, source.stops)
        if fewest > ceil(step.items / (self._processes or step.items)):
            self._tell(_FEWEST.format(fewest=fewest, count=step.items))
        self._settle(step.items, Pieces(step.items, fewest, micro_batches=step.items))
        self.cadence = cadence

    def _judge_inner_loop(self, watch: AccumulationWatch) -> None:
        count = watch.iterations
        problem = watch.find_problem()
        if count > 1 and problem:
            self._refuse(count, problem)
            self.usual = 1
        elif count > 1:
            self._settle(1, Pieces(count, micro_batches=count))
            self.inner = count
        elif self._watched > 1:
            self._settle(1)

    def _judge_batch(self, watch: AccumulationWatch, step: Stepped) -> None:
        if self._division.may_cut and step.rows > 1:
            self._settle(1, Pieces(step.rows))
            self.rows = step.rows
            return
        self._settle(1)
        if self._division.may_cut and not step.rows:
            self._tell(_NO_ROWS)
        if (count := watch.count_repeated_passes()) > 1:
            self._tell(_INNER_LOOP.format(count=count))

    def _refuse(self, items: int, problem: str) -> None:
        self._settle(items)
        self._tell(_NOT_DIVIDED.format(problem, count=items))

    def _tell(self, text: str) -> None:
        if text not in self._told:
            self._told.add(text)
            self._log(text)

    def _settle(self, items: int, pieces: Pieces | None = None) -> None:
        """End the observation of steps with a number of iterations."""
        self.observe()
        self.usual = items
        self._division.is_observing = False
        self._division.pieces = Pieces() if pieces is None else self._limit(pieces)

    def _limit(self, pieces: Pieces) -> Pieces:
        """Return the pieces with the limits that the nodes set."""
        size = self._division.node_size
        joined = size if pieces.fewest * size <= pieces.total else 1
        return pieces._replace(most=ceil(pieces.total / joined), joined=joined)
