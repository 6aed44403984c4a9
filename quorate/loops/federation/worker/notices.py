"""What a worker tells its user of the course of the run."""

from __future__ import annotations

from quorate.core.warning_kinds import Unresolved
from quorate.loops.federation.worker import draws
from quorate.loops.federation.worker.connection import Connection
from quorate.loops.step.watched import WatchedScript
from quorate.programs.common.status import is_verbose
from quorate.programs.local_steps.planner import describe_rare_averages
from quorate.programs.local_steps.skew import describe_skew
from quorate.programs.rounds.choice import describe_pace
from quorate.programs.rounds.messages import State

_SLOW = 0.7  # the share of the run's steps below which a worker says how its data count
FIRST_STEPS = 16
"""The steps of a worker after which its speed is known."""


class Notices:
    """Each notice appears once."""

    def __init__(self, script: WatchedScript, run: Connection) -> None:
        self._script = script
        self._run = run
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
        is_restarted_party = run.settings.own_data and run.first_step > 0
        if run.state.same_batch and not is_restarted_party:  # whose predecessor has had the same data
            run.warn(
                Unresolved(
                    "another process has begun with the same batch, so they may duplicate each other's work; shuffle by"
                    " the global generators within the `with`, or pass the loader or its generator as `sampler=`"
                )
            )

    def print_choice(self) -> None:
        """Show the pace that "auto" has chosen."""
        run = self._run
        if run.worker is not None and run.settings.program == "auto" and not run.state.pace.shares_gradients:
            if is_verbose():
                run.log(f"step {run.step + 1}: {describe_pace(run.state.pace)}")
            if self._script.clock.is_used and (text := describe_rare_averages(run.state.pace.cycle)):
                run.log(text)

    def warn_of_repeated_samples(self, knows_place: bool) -> None:
        """Tell a replacement that begins its data anew. Augmentations would hide that from a comparison of batches."""
        run = self._run
        if run.worker is None or not run.worker.averager.welcome.has_predecessor:
            return
        step = run.first_step
        draws_own_batches = run.settings.audits or any(self._script.noisy_optimizers) or run.settings.own_data
        if step and not (run.is_over or knows_place or draws_own_batches) and draws.may_repeat_samples(step):
            run.warn(
                Unresolved(
                    f"this worker joins at step {step}, but begins its data anew, so it may repeat the samples of a"
                    " worker that it replaces, and leave others out. Iterate over `quorate.split_work(loader)`, or"
                    " begin at `loop.steps`; batches that are drawn at random by a global generator, or by one that is"
                    " given as `sampler=`, need neither"
                )
            )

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
