"""A worker whose server sets the pace: it counts the run's steps, skips those that it has missed, and ends with it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from statistics import median
from typing import Any

from torch import Tensor

from quorate.programs.local_steps.worker import LocalSteps
from quorate.programs.rounds.averager import Link, ServerAverager
from quorate.programs.rounds.messages import Ending, Pace, Report
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.packer import Packer
from quorate.programs.rounds.replica import OwnModel

_LAST_SHARE = 0.05  # of `steps`, within which a loop may end early, as after steps that a `GradScaler` has skipped
_WAITING_SHARE = 0.04  # of its time that a worker may wait for results that it could also merge later
_MOST_LAGS = 2  # by which a follower may be ahead of its last result
_GPU_POLL = 1e-3  # seconds between two looks at a GPU
_TIMED = 9  # steps whose median time is reported
_MEMORY = 8  # cycles over which the share of the steps that a worker makes is averaged


def is_near_end(done: int, total: int, pace: Pace) -> bool:
    """Return whether a loop that ends after some steps counts as having made all."""
    return total - done <= max(pace.cycle, _LAST_SHARE * total)


class PacedWorker:
    """Trains with a server: `begin`, then `after_step` until `is_over`, or `finish` if the worker's loop ends before.

    Args:
        worker: This worker's number.
        initial: The flat parts of its model, in host memory, which are donated.
        describe: Returns the fields of an update that only the script knows, such as `rate` and `schedule`.
        take_report: See `ServerAverager`.
    """

    _pace: Pace
    _rounds: LocalSteps

    def __init__(
        self,
        method: Method,
        link: Link,
        worker: int,
        model: OwnModel,
        initial: dict[str, Tensor],
        describe: Callable[[], Mapping[str, Any]] = dict,
        take_report: Callable[[bool], Report | None] = lambda has_ended: None,
        packer: Packer | None = None,
    ) -> None:
        self._method = method
        self._link = link
        self._describe_script = describe
        self.averager = ServerAverager(method, link, worker, model, initial, self._describe, take_report, packer)
        self.step = 0
        """The global step: the number of steps that the run has done, with those that this worker has skipped."""
        self._made = 0
        self._passed = 0  # the step of the last round for which it has sent an update
        self._is_done = False
        self._ending: Ending = "usual"
        self._step_began = 0.0
        self._own_seconds = 0.0
        self._patience = 0.0  # the seconds that it may still wait
        self._step_seconds: deque[float] = deque(maxlen=_TIMED)
        self._counted = (0, 0)  # its own steps and the run's, when the speed was last updated
        self._recent = (0.0, 0.0)  # the same two numbers, with old steps counting less

    @property
    def is_over(self) -> bool:
        """Whether the run has ended, and the model is its last one."""
        return self.averager.is_over

    def read_own_seconds(self) -> float:
        """Return the time that has passed outside exchanges."""
        return self._own_seconds + self._link.now() - self._step_began

    async def begin(self) -> None:
        """Wait for the run's model and step."""
        await self.averager.connect()
        self.step = self.averager.state.step
        self._counted = (0, self.step)
        self._begin_pace()
        self._step_began = self._link.now()

    async def after_step(self, is_computed: Callable[[], bool] = lambda: True) -> None:
        """Count a step, and exchange what is due.

        Args:
            is_computed: Returns whether a GPU is near the end of the step. The host would otherwise run ahead of it,
                and find each result late. Until then, it queues the merges of those that arrive.
        """
        self._made += 1
        self.step += 1
        while not self.is_over and not is_computed():
            await self.averager.poll(self.step, _GPU_POLL)
        self._step_seconds.append(self._link.now() - self._step_began)
        self._own_seconds += self._step_seconds[-1]
        if not self.is_over:
            await self.averager.poll(self.step)
        await self._pass_rounds()
        await self._keep_in_step()
        averager = self.averager
        if averager.state.is_last or averager.called.is_final or self.step == self._method.steps:
            await self._end(is_done=True)
            self._follow_replacement()
        self._step_began = self._link.now()

    async def finish(self, clock: int = 0) -> None:
        """Send the last steps, and wait for the last model; long before the run's end, only for the next one.

        Args:
            clock: That of `Schedule`.
        """
        total = self._method.steps
        began = self._link.now()
        while True:
            is_done = total is None or is_near_end(max(self.step, clock), total, self._pace)
            self._ending = "usual" if is_done else "own"
            await self._end(is_done)
            if not self._follow_replacement():
                self._step_began += self._link.now() - began
                return

    async def leave(self) -> None:
        """Send the last steps, and wait until rounds have taken them; the run goes on, however near its end is."""
        self._is_done = False
        self._update_speed()
        await self.averager.finish(self.step, ())

    def _follow_replacement(self) -> bool:
        """Continue at the step of a model by which the server has replaced this worker's; return whether it has."""
        if not self.averager.is_replaced:
            return False
        self.averager.is_replaced = False
        self._is_done = False
        self.step = self.averager.state.step
        self._counted = (self._made, self.step)
        self._begin_pace()
        return True

    async def _end(self, is_done: bool) -> None:
        if not self.is_over:
            self._is_done = is_done
            self._update_speed()
            await self._rounds.finish(self.step)
        if self.is_over:
            self.step = self.averager.state.step

    def _begin_pace(self) -> None:
        self._pace = self.averager.state.pace
        self._rounds = LocalSteps(self.averager, self._method.overlap)
        self._passed = self.averager.state.step

    async def _pass_rounds(self) -> None:
        """Send an update for each round that this worker has reached, and merge what is due."""
        while True:
            await self._rounds.merge_due(self.step)
            due = self._find_next_round()
            if self.averager.state.lag:
                if await self._follow():
                    continue
                return
            if due is None:
                return
            fragment = self._method.find_fragment(self._pace, due)
            await self._rounds.merge(fragment, self.step)
            if self._find_next_round() == due and self._method.find_fragment(self._pace, due) == fragment:
                self._update_speed()
                await self._rounds.begin_round(fragment, due)
                self._passed = due

    async def _follow(self) -> bool:
        """Answer the last result as a follower; if this worker is far ahead of it, wait, and return True."""
        averager = self.averager
        self._begin_pace()
        self._update_speed()
        averager.answer(self.step)
        is_ahead = self.step > averager.state.step + _MOST_LAGS * averager.state.lag
        if is_ahead:
            await averager.handle_next()
        return is_ahead

    async def _keep_in_step(self) -> None:
        """Wait a moment for a result that is due, so that workers of nearly equal speeds end their steps together.

        Otherwise their steps drift apart, the round waits for the last one, and the others merge it a step later.
        """
        overlap = self.averager.state.pace.overlap
        if not overlap or self.averager.state.lag or self.step == self._method.steps:
            return
        seconds = median(self._step_seconds)
        self._patience = min(seconds, self._patience + _WAITING_SHARE * seconds)
        began = self._link.now()
        due = self.step - overlap
        await self.averager.wait_for_round(due - due % self._pace.period, began + self._patience)
        self._patience = max(0.0, self._patience - (self._link.now() - began))
        await self._pass_rounds()

    def _find_next_round(self) -> int | None:
        """Catch up with the server's step and pace, and return the step of the next round that is due, if any."""
        self._follow_replacement()
        state = self.averager.state
        if self._method.is_too_old(self.step, state.step, state.pace) and not state.is_last:
            self.averager.drop_progress(state.step - self.step)
        self.step = max(self.step, state.step, self.averager.called.step)
        self.step = min(self.step, self._method.steps or self.step)
        if not state.pace.has_same_rounds(self._pace):
            self._begin_pace()
        if state.is_last or self.averager.called.is_final:
            return None
        # After a long skip, each fragment is sent once.
        period = self._pace.period
        due = max(self._passed, self.step - self._pace.cycle) // period * period + period
        if due > self.step or due == self._method.steps:  # the last step has the final round
            return None
        return due

    def _update_speed(self) -> None:
        made = self._made - self._counted[0]
        passed = self.step - self._counted[1]
        decay = (1 - 1 / _MEMORY) ** (passed / self._pace.cycle)
        self._recent = (decay * self._recent[0] + made, decay * self._recent[1] + passed)
        self._counted = (self._made, self.step)

    def _describe(self) -> dict[str, Any]:
        """Return the fields of an update that tell how this worker trains."""
        made, passed = self._recent
        return {
            "made": self._made,
            "speed": min(1.0, made / passed) if passed else 0.0,
            "step_seconds": median(self._step_seconds) if self._step_seconds else 0.0,
            "is_done": self._is_done,
            "ending": self._ending,
            **self._describe_script(),
        }
