"""What a worker tells its user of the course of the run, and the repeated batches at which it stops."""

from __future__ import annotations

from collections.abc import Callable

from quorate.loops.federation.worker import draws
from quorate.loops.federation.worker.connection import Connection
from quorate.loops.script import search
from quorate.loops.step.watched import WatchedScript
from quorate.programs.common.status import is_verbose
from quorate.programs.local_steps.planner import describe_rare_averages
from quorate.programs.local_steps.skew import describe_lasting_skew, describe_skew
from quorate.programs.rounds.choice import describe_pace
from quorate.programs.rounds.messages import State

_SLOW = 0.7  # the share of the run's steps below which a worker says how its data count
_SAME_BATCH = "another process has begun with the same batch"
_SHUFFLE = "shuffle by the global generators within the `with`, or pass the loader or its generator as `sampler=`"
_CONTINUE = "iterate over `quorate.split_work(loader)`, or begin at `loop.steps`"
FIRST_STEPS = 16
"""The steps of a worker after which its speed is known."""


class Notices:
    """Each notice appears once.

    Args:
        can_share: Returns whether this worker could share its gradients.
    """

    def __init__(self, script: WatchedScript, run: Connection, can_share: Callable[[], bool]) -> None:
        self._can_share = can_share
        self._script = script
        self._run = run
        self.has_predecessor = False
        """Whether a worker may have left the run before this one has joined."""
        self._has_told_weight = False
        self._has_told_skew = False
        self._counted_from = (0, 0)  # this worker's steps and the run's, from which its speed counts

    def follow(self, before: State | None, has_reloaded: bool) -> None:
        """Tell what is new in the server's state."""
        run = self._run
        pace = run.state.pace
        if has_reloaded:
            self._counted_from = (run.made, run.step)
        if before is not None and describe_pace(pace) != describe_pace(before.pace):
            self.print_choice()
        if pace.skew and not self._has_told_skew and not run.settings.own_data:
            self._has_told_skew = True
            run.log(f"step {run.step}: {describe_skew(pace.skew)}")
            if run.settings.program == "auto" and not pace.shares_gradients and not self._can_share():
                self._script.findings.defer("different data", *describe_lasting_skew(pace.skew), has_done_harm=True)
        if run.state.same_batch and not self._script.findings.is_accepted("same batches"):
            self._report_same_batch()

    def _report_same_batch(self) -> None:
        """Stop one of two workers that have begun together. Any other may just have repeated its predecessor."""
        run = self._run
        if not (run.first_step or self.has_predecessor or run.is_over or run.has_left):
            problem = f"{_SAME_BATCH}, so they duplicate each other's work"
            self._script.findings.require_accepted("same batches", problem, _SHUFFLE)
        elif not (run.settings.own_data and run.first_step):
            run.log_once(f"{_SAME_BATCH}; for different batches, {_SHUFFLE}")

    def print_choice(self) -> None:
        """Show the pace that "auto" has chosen."""
        run = self._run
        if run.worker is not None and run.settings.program == "auto" and not run.state.pace.shares_gradients:
            if is_verbose():
                run.log(f"step {run.step + 1}: {describe_pace(run.state.pace)}")
            if self._script.clock.is_used and (text := describe_rare_averages(run.state.pace.cycle)):
                run.log(text)

    def check_place_in_data(self, knows_place: bool) -> None:
        """Stop a replacement that would repeat the start of data whose end the run has not reached.

        Augmentations would hide that from a comparison of batches. All processes of a worker call this.
        """
        run = self._run
        step = run.first_step
        draws_own_batches = run.settings.audits or any(self._script.noisy_optimizers) or run.settings.own_data
        if not (step and self.has_predecessor) or run.is_over or draws_own_batches:
            return
        loaders = search.find_loaders() if run.team.is_first and not knows_place else []
        joins = f"this worker joins at step {step}, but begins its data anew"
        if run.team.follow_numbers([int(any(draws.repeats_prefix(each, step) for each in loaders))])[0]:
            problem = f"{joins}, so the run would repeat their first samples, and leave later ones out"
            self._script.findings.require_accepted("repeated samples", problem, _CONTINUE)
        elif not (knows_place or loaders):
            run.log(f"{joins}; unless it draws its batches at random, {_CONTINUE}")

    def tell_weight(self) -> None:
        """Say once what the run minimises, if this worker makes so few of its steps that the weightings differ."""
        run = self._run
        assert run.worker is not None
        if run.worker.averager.welcome.step and run.made <= run.settings.period:
            # A newcomer skips the steps that the others had made in its first round, however fast it is.
            self._counted_from = (run.made, run.worker.step)
        made = run.made - self._counted_from[0]
        speed = made / (run.worker.step - self._counted_from[1] or 1)
        if self._has_told_weight or made < FIRST_STEPS or not 0 < speed < _SLOW:
            return
        self._has_told_weight = True
        if run.settings.aggregator == "mean" and run.settings.weighting == "samples" and not run.settings.own_data:
            run.log(
                f"this worker has made {speed:.0%} of the run's steps. Each trained sample counts once, so its data"
                " count less than a faster worker's; weighting=\"equal\" minimises the mean of the workers' losses"
            )
