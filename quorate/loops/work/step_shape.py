"""Finds out in a loop's first steps whether its steps can be divided, and into which pieces."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from math import ceil

from quorate.core.errors import QuorateError
from quorate.loops.step.watched import WatchedScript
from quorate.loops.work.cadence import Cadence
from quorate.loops.work.step_check import NOT_COMPARABLE
from quorate.training.division import Pieces

_PATIENCE = 8  # steps that are observed or checked, after which a loop whose steps keep differing is left as it is
READS_EARLY = (
    "the script reads or changes its gradients before a step's last micro-batch, and a worker has only its own part of"
    " them there; clip them only just before `optimizer.step()`"
)
COMMUNICATES = "the model makes collective calls in its forward or backward pass, as `SyncBatchNorm` does"
_IRREGULAR = "the steps keep differing in their number of backward passes; if they have one, pass it as `accumulation=`"
_WHOLE = (
    "each worker computes all {count} micro-batches of a step, which gives one machine's model, but no speed-up, since"
    " {problem}. With `divide=False`, the workers take different batches, and the model may end a little worse"
)
_FORWARD = (
    "each worker runs the forward passes of all micro-batches, and only its own backward passes, which gives one"
    " machine's model, but at most three times sooner, since {problem}"
)
_TOO_LATE = (
    "since its first steps, the script has begun to use earlier batches for a gradient, but each worker has seen only"
    " its own, so the last steps were not one machine's: {problem}",
    "pass `reuse_outputs=False` to `quorate.distributed`, which gives each worker all batches. If the script has only"
    " begun to draw noise from a generator of its own, pass `reuse_outputs=True`",
)
_INNER_LOOP = (
    "an iteration has {count} backward passes before its step. If these are micro-batches, the workers end sooner if"
    " they divide them; write the inner loop as `for ... in quorate.split_step(...)`"
)
_NO_ROWS = "`cut_batches` has no effect, since only a `DataLoader` with a `batch_size` and a length can cut its batches"


@dataclass
class Observed:
    """What a script has done since its last step.

    Args:
        items: Its iterations, from the first one with a backward pass on.
        is_complete: Whether each of these has had one.
        inner: The iterations of its longest inner loop.
        problem: Why its micro-batches can't be divided.
        has_inner_steps: Whether another optimizer has stepped, so that the iterations are no micro-batches.
        has_collectives: Whether it has made a collective call before its last micro-batch.
        callers: The lines that have called `backward()` since the last exchange of any gradients.
        most_calls: The most calls of one line between two exchanges; 0 if an iteration has several steps.
    """

    items: int = 0
    is_complete: bool = True
    inner: int = 0
    problem: str = ""
    has_inner_steps: bool = False
    has_collectives: bool = False
    callers: Counter[Hashable] = field(default_factory=Counter)
    most_calls: int = 0


class StepShape:
    """Tells its findings to the script's `Division` and `ScriptFacts`."""

    def __init__(self, script: WatchedScript, log: Callable[[str], None]) -> None:
        self._script = script
        self._division = script.division
        self._log = log
        self._told: set[str] = set()
        self._last = 0  # the iterations of the last step
        self._was_unexpected = False  # that number
        self._is_irregular = False  # then the workers may not see a change at the same step
        self.is_declared = False
        """Whether a framework has given its accumulation, which is known to be a plain sum."""
        self.usual = 0
        """The iterations of a step that have been judged."""
        self.postpones = False
        """Whether the script's collective calls keep the workers at the same iteration."""
        self.holds_batches = script.given.reuse_outputs is not False
        """False if each iteration needs its own batch."""
        self.follows_first = False
        """Whether only the first worker's gradient counts, since a check has changed the state of the others."""
        self.observe()

    def observe(self) -> None:
        """Make the next steps whole, and judge them anew."""
        self._division.is_observing = self._division.setting and not self._division.is_given
        self._division.divided_steps = 0
        self._watched = 0  # steps since then
        self.cadence: Cadence | None = None
        """That of a loop whose iterations are micro-batches that can be divided."""
        self.inner = 0
        """The micro-batches of an inner loop that can be divided."""
        self.rows = 0
        """Those of a batch that can be cut."""
        self._needs_check = False
        self._has_passed = False  # a comparison, after which the workers have relied on their repeats
        self._has_own_check = False  # without a comparison, as while each node makes its steps alone

    def needs_check(self, is_compared: bool) -> bool:
        """Return whether the next divided step is to be checked, with or without the other workers."""
        return self._needs_check and (is_compared or not self._has_own_check)

    def check_again(self) -> None:
        """Let the workers compare the next divided step."""
        if self._has_passed and not self._needs_check:
            self._needs_check = True
            self._watched = 0

    def give_own_batches(self, problem: str) -> None:
        """Let each iteration have its own batch from now on."""
        self.holds_batches = False
        self._has_passed = False
        self._tell(_FORWARD.format(problem=problem))
        self._note_facts()

    def expect(self, items: int) -> None:
        """Learn that the steps have a number of iterations from now on."""
        if self.usual not in (0, items):
            self._last = items
            self.observe()

    def declare(self, items: int) -> None:
        """Learn the accumulation of a framework that counts its micro-batches by itself."""
        division = self._division
        self.is_declared = items > 1 or not division.may_cut
        if not division.setting or division.is_given or not self.is_declared:
            return
        if items != self.usual:
            self._settle(items, Pieces(items, micro_batches=items) if items > 1 else None)
        self.cadence = Cadence(items, items - 1, follows_index=True) if items > 1 else None

    def end_step(self, step: Observed, index: int, is_expected: bool, ends_pass: bool, rows: int) -> None:
        """Judge a step.

        Args:
            index: That of its last iteration.
            is_expected: Whether it has come where it was predicted, or is the first one of its pass.
            rows: Those of a batch if the loader can cut it; otherwise 0.
        """
        if self.cadence is not None:
            self.cadence.note_step(index, ends_pass)
        if self.is_declared or (ends_pass and step.items < self._last):
            return
        given = self._script.given.accumulation
        items = step.items if step.is_complete else 0
        before, self._last = self._last, items
        if not self._division.is_observing:
            has_changed = items not in (0, self.usual) and not is_expected and given is None
            if has_changed and items == before and not self._is_irregular:
                self.usual = items
                self.observe()
            self._is_irregular |= before not in (0, items, self.usual) and self._was_unexpected
            self._was_unexpected = has_changed
            return
        self._watched += 1
        self._was_unexpected = False
        self.postpones = step.has_collectives
        if step.inner > 1 and step.items == 1 and not step.has_inner_steps:
            self._judge_micro_batches(step, step.inner, None)
        elif step.items > 1 and items and not step.has_inner_steps and given != 1:
            self._judge_micro_batches(step, given or items, Cadence(given or items, index))
        elif items == before > 0 and (given or 1) == 1:
            self._judge_batch(step, rows)
        elif self._watched >= _PATIENCE and step.items > 1 and not step.has_inner_steps:
            self._refuse(step.items, step.items, _IRREGULAR)
        elif self._watched >= _PATIENCE:
            self._settle(step.items)

    def _judge_micro_batches(self, step: Observed, count: int, cadence: Cadence | None) -> None:
        items = 1 if cadence is None else count
        if step.problem or self.follows_first:
            self._refuse(items, count, step.problem or _IRREGULAR)
            return
        self._settle(items, Pieces(count, micro_batches=count))
        self.cadence = cadence
        self.inner = count if cadence is None else 0
        self._needs_check = self._script.given.reuse_outputs is not True
        self._note_facts()

    def _judge_batch(self, step: Observed, rows: int) -> None:
        if self._division.may_cut and rows > 1 and step.items == 1:
            self._settle(1, Pieces(rows))
            self.rows = rows
            return
        self._settle(step.items)
        if self._division.may_cut and not rows:
            self._tell(_NO_ROWS)
        if step.items == 1 and step.most_calls > 1:
            self._tell(_INNER_LOOP.format(count=step.most_calls))

    def end_check(self, problem: str | None, items: int, is_compared: bool) -> None:
        """Take the result of `find_problem` for a step with a number of iterations.

        Raises:
            QuorateError: If the steps before it were wrong, too.
        """
        if not self._needs_check:  # the accumulation has just changed
            return
        self._watched += 1
        count = self._division.pieces.total
        if self.cadence is not None and items != self.cadence.items and self._script.given.accumulation is None:
            problem = problem or None  # the first step may have been longer than the others
            if items > 1 and self._watched < _PATIENCE:
                self.usual = self.cadence.items = items
                self._division.pieces = self._limit(Pieces(items, micro_batches=items))
        self._has_own_check = problem is not None and not is_compared
        if problem == "":
            self._needs_check = not is_compared
            self._has_passed = is_compared
        elif problem and self._has_passed and problem != NOT_COMPARABLE:
            raise QuorateError(_TOO_LATE[0].format(problem=problem), _TOO_LATE[1])
        elif problem and self.holds_batches:
            self.give_own_batches(problem)
        elif self._watched >= (_PATIENCE if problem else 4 * _PATIENCE):
            # What the repeats have changed, such as a recurrent state, may fade. A `GradScaler` may skip many steps.
            self.follows_first = True
            self._refuse(self.usual, count, problem or _IRREGULAR)
        self._note_facts()

    def _refuse(self, items: int, count: int, problem: str) -> None:
        self._settle(items, Pieces(count, micro_batches=count, fixed_share=1.0))
        self._tell(_WHOLE.format(problem=problem, count=count))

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
        self._note_facts()

    def _note_facts(self) -> None:
        count = self._division.pieces.micro_batches
        self._script.facts = self._script.facts._replace(accumulation=count, reuse_outputs=self.holds_batches)

    def _limit(self, pieces: Pieces) -> Pieces:
        """Return the pieces with the limits that the nodes set."""
        size = self._division.node_size
        joined = size if size <= pieces.total else 1
        return pieces._replace(most=ceil(pieces.total / joined), joined=joined)
