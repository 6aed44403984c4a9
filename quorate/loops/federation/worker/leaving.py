"""Ends a worker's part in a run: with its loop, with the run, or after SIGTERM."""

from __future__ import annotations

from quorate.core.errors import QuorateError, RunError
from quorate.core.warning_kinds import Expense
from quorate.loops.federation.early_end import describe_departure, name_remedy
from quorate.loops.federation.parties.validator import Validator
from quorate.loops.federation.trust_settings import FEWEST_SUMMED, OR_UNMASKED
from quorate.loops.federation.worker.common_model import ServerModel
from quorate.loops.federation.worker.connection import Connection
from quorate.loops.federation.worker.preemption import STATUS, Preempted
from quorate.loops.federation.worker.rates import RunRates
from quorate.loops.federation.worker.script_end import RunEnded, ScriptEnd, describe_interruption, find_script_line
from quorate.loops.script.sharding import reshard
from quorate.loops.step.watched import WatchedScript
from quorate.programs.rounds.messages import Ending
from quorate.programs.rounds.worker import is_near_end

_LONGER = 0.06  # of a run's steps, just beyond those by which `is_near_end` lets a loop be longer


class Leaving:
    """All processes of a worker make the same calls."""

    script_end: ScriptEnd

    def __init__(
        self, script: WatchedScript, run: Connection, common: ServerModel, rates: RunRates, validator: Validator
    ) -> None:
        self._script = script
        self._run = run
        self._common = common
        self._rates = rates
        self._validator = validator
        self.interrupts = True
        """Whether to leave a loop that goes on after the run's end; a framework does that by itself."""
        self.is_in_step = False
        self.is_replayable = False
        """Whether the function of `audited` runs, which may go on after its update."""
        self.loops_differ: bool | None = None
        """Whether the workers' loops have different lengths; None if that is unknown."""
        self._made_in_run: int | None = None  # the steps of a loop that goes on after the run's end, until then
        self._is_closing = False

    def check_step(self, is_ahead: bool) -> None:
        """Before a step, end the run at the end of its schedule, and leave a loop that has too many steps left."""
        run = self._run
        clock = self._script.clock
        if clock.is_used:
            if run.is_over and self.interrupts and clock.time > self._rates.count_clock_steps():
                raise self._interrupt(find_script_line())
            return
        if is_ahead and self.interrupts and self._rates.schedules.own.is_exhausted():
            self.send_last_steps()
        if run.is_over and self._made_in_run is None:
            self._made_in_run = run.made
        if run.is_over or run.has_left:
            self._rates.schedules.own.hold()
            if self.interrupts and not self._may_go_on():
                raise self._interrupt(find_script_line())

    def _may_go_on(self) -> bool:
        run = self._run
        total = run.step
        if run.settings.steps is None:  # only further steps show whether this loop is longer than the run
            total += max(run.state.pace.cycle, round(_LONGER * run.step))
        return run.is_over and self.script_end.allow_step(run.made, self._rates.schedules.loaded_steps, total)

    def _interrupt(self, line: str) -> RunEnded:
        """Say what has not run of a loop that is left at a line, and return the exception that leaves it."""
        run = self._run
        self._script.was_interrupted = True
        self._common.load()  # the last forward pass has changed the running statistics
        text = describe_interruption(line, run.made, run.step, self._script.is_enclosed)
        if not self._script.is_enclosed:
            return RunEnded(text)
        if run.made < run.step or self._script.uses.has_any_use:
            run.warn(Expense(text))
        elif run.worker is not None:  # a loop that is meant to be ended
            run.log(text)
        return RunEnded()

    def end_script(self) -> None:
        """End the script after SIGTERM, unless a step or an exchange is changing the model."""
        if not (self.is_in_step or self._run.is_exchanging or self.is_replayable or self._is_closing):
            self._is_closing = True
            self._script.was_interrupted = True
            raise Preempted

    def begin_exit(self, error: BaseException | None) -> None:
        """Hand in the steps of a script that an exception ends after SIGTERM; its other processes may be gone."""
        run = self._run
        self._is_closing = True
        if error is not None:
            self._script.between_passes.close()
        if error is None or run.preemption.seconds is None:
            return
        if isinstance(error, SystemExit) and not error.code:  # Lightning's; nobody would replace such a worker
            error.code = STATUS
        if run.worker is None or run.is_over or run.has_left:
            return
        if run.team.is_sharded:
            run.log("this worker ends between two steps, so the unsent steps of its sharded model are lost")
            return
        if run.is_exchanging:
            run.log("this worker ends within an exchange, so its unsent steps are lost")
            return
        run.is_alone = True
        try:
            self._common.require_no_load()
            run.call(run.departure.hand_in())
        except QuorateError as failure:
            run.log(f"this worker can't hand in its last steps: {failure}")

    def send_last_steps(self, has_stepped: bool = False) -> None:
        """Leave the run, or end it, and load its last model; `has_stepped`: the script has not run since its step."""
        run = self._run
        run.has_left = True
        reshard(self._script.model)
        reloads = run.reloads
        written = {} if run.is_over or has_stepped else self._common.copy_last_writes()
        clock = self._script.clock.time if self._script.clock.is_used else 0
        has_notice = run.preemption.seconds is not None and clock != run.settings.steps
        if run.worker is not None and has_notice and not run.is_over:
            run.call(run.departure.hand_in())
        elif run.worker is not None:
            run.call(run.worker.finish(clock, self._choose_ending(clock)))
        run.is_exchanging = True  # the other processes wait here
        run.follow()
        run.is_exchanging = False
        if run.reloads == reloads:  # otherwise the server has found these weights faulty
            self._common.restore_writes(written)
        if not run.is_over and not has_notice:
            run.log(describe_departure(run.settings, run.step, clock))

    def _choose_ending(self, clock: int) -> Ending:
        """Return what the end of this loop means for the others."""
        run = self._run
        steps = run.settings.steps
        if run.is_over:
            return "usual"
        if not run.settings.own_data:
            # With averaged gradients, no worker skips steps, so all loops of one length end together anyway.
            may_differ = self.loops_differ is None and run.settings.always_shares and steps is None
            if self._script.clock.is_used or not (self.loops_differ or may_differ):
                return "usual"
        # With a clock, all parties have the same loop, so one that ends has been told so by a validation.
        is_common_end = steps is None or clock >= steps or self._validator.has_just_pooled
        knows_less = self._script.clock.is_behind or self._validator.lacks_result
        if self._script.clock.is_used and is_common_end and not knows_less:
            return "run"
        run.log(f"step {run.step}: this worker's loop has ended; it waits for the others', and gets their last model")
        return "own"

    def finish(self) -> None:
        """Send the last steps, and say what the script has missed."""
        run = self._run
        if not run.has_left:
            self.send_last_steps()
        self._require_whole_loop()
        # Lookahead writes after the step that ends the run.
        if any(len(each) > 1 for each in self._script.layers):
            self._common.load()
        if self.script_end.cut_passes and not self._script.was_interrupted:
            run.warn(self.script_end.describe_cut_passes(run.made))
        if run.is_over and not self._script.was_interrupted:
            self._script.uses.finish(all_save=False, steps=self._script.clock.time)

    def _require_whole_loop(self) -> None:
        """Raise if the run has ended long before the script's training, whose model must not pass for the result."""
        run = self._run
        settings = run.settings
        if not run.is_over or run.step == run.first_step or self._script.clock.is_used:
            return
        pace = run.state.pace
        # After the run has gone back to an earlier model, any loop has more steps than it.
        is_comparable = self._made_in_run is not None and (
            settings.own_data or is_near_end(run.step, self._made_in_run, pace)
        )
        has_steps_left = is_comparable and not is_near_end(run.step, run.made, pace)
        if settings.steps is None:
            if self.loops_differ is False:  # another worker has stopped early on purpose
                return
            has_steps_left |= settings.own_data and self._script.was_interrupted
        elif is_near_end(run.step, settings.steps, pace) or not settings.secure_aggregation:
            return
        else:
            has_steps_left |= self._script.was_interrupted or bool(self.loops_differ)
        if not has_steps_left:
            return
        problem = f"the run has ended at step {run.step}, long before the training was done"
        remedy = name_remedy(settings.own_data, has_clock=False)
        if settings.secure_aggregation:
            cause = f"a masked sum needs {FEWEST_SUMMED} workers with steps left"
            raise RunError(f"{problem}, since {cause}", remedy + OR_UNMASKED)
        raise RunError(f"{problem}, since another worker's loop is shorter", remedy)

    def has_ended_loop(self, kind: type[BaseException] | None) -> bool:
        """Return whether the run's end has caused an exception, after which the script goes on."""
        if kind is StopIteration and self.script_end.cut_passes:  # the script has not expected its loader to end
            self._interrupt("`next()`")
            return True
        return kind is RunEnded
