"""Keeps a worker's learning rates and its clock at those of the run."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from quorate.core.errors import QuorateError
from quorate.core.warning_kinds import SpeedLimit
from quorate.loops.federation.worker.clock_schedule import ClockSchedule
from quorate.loops.federation.worker.connection import Connection
from quorate.loops.federation.worker.fresh_optimizers import FreshOptimizers
from quorate.loops.federation.worker.notices import FIRST_STEPS
from quorate.loops.federation.worker.schedules import Schedules
from quorate.loops.parties.party import Party
from quorate.loops.script.clock import Place, Share
from quorate.loops.step.boost import RateFactors
from quorate.loops.step.shared_rates import read_rates
from quorate.loops.step.transport import Proposal
from quorate.loops.step.trials import GainTrials
from quorate.loops.step.watched import WatchedScript
from quorate.programs.rounds.messages import Cursor, Schedule
from quorate.training.division import Pieces
from quorate.training.rate_tolerance import find_memory

_OTHER_WORKER = "another worker has no `split_work`, or another kind of optimizer; run the same script on all"
_UNKNOWN_LENGTH = (
    "the run has no `steps`, so it ends with a worker's own loop. If the workers skip steps or join late, that is after"
    " the end of the learning rate schedule, where the rate may rise again",
    "give the loop's length as `steps` to all workers, and start the server again with it as `--steps`",
)


class RunRates:
    """Without a clock, the run has a schedule that the worker follows; with one, the script follows it by itself."""

    schedules: Schedules

    def __init__(self, script: WatchedScript, run: Connection, party: Party) -> None:
        self._script = script
        self._run = run
        self._party = party
        self.fresh = FreshOptimizers(
            () if run.settings.audits else script.optimizers
        )  # whose steps must be the script's
        self._by_clock: ClockSchedule | None = None
        self._trials: GainTrials | None = None
        self._share: Share | None = None
        self._rates: Sequence[float] | None = None
        self._made_without_clock = 0

    def describe(self, shared: Sequence[Sequence[float]]) -> dict[str, Any]:
        """Return the fields of an update that tell of the rates, given those of shared gradients, by optimizer."""
        optimizers = self._script.optimizers
        schedule = self._describe_schedule(shared)
        fields: dict[str, Any] = {
            "rate": max(self._rates or schedule.rates, default=0.0) * self.fresh.warm_up,
            "scale": self.fresh.scale,
            "cursor": self._describe_cursor(),
            "momentum": max(find_memory(each).momentum for each in optimizers),
            "schedule": schedule,
        }
        if self._trials is not None:
            fields["momentum"] = max(map(self._trials.find_momentum, range(len(optimizers))))
            fields["bears_gain"] = self._party.bears_gain
            fields["has_fixed_length"] = all(each.has_fixed_length for each in self._trials.responses)
            fields["processes"] = self._run.team.stepping
            fields["warms_up"] = any(each.warms_up for each in self._trials.responses)
        fields["micro_batches"] = self._script.division.pieces.micro_batches
        return fields

    def _describe_schedule(self, shared: Sequence[Sequence[float]]) -> Schedule:
        run = self._run
        if self._party.own is None:
            return (self._by_clock or self.schedules).describe()
        # The numbers of a party's schedulers follow from its own loader, so they suit no other, and show its size.
        schedule = Schedule(step=run.step, made=run.made, rates=read_rates(self._script.optimizers))
        if self._by_clock is not None:
            schedule = self._by_clock.describe()
        if len(shared) == len(self._script.optimizers):
            return schedule.model_copy(update={"rates": tuple(rate for each in shared for rate in each)})
        hides_rates = run.settings.secure_aggregation and (self._party.has_own_schedules or self._by_clock is None)
        return schedule.model_copy(update={"rates": ()}) if hides_rates else schedule

    def _describe_cursor(self) -> Cursor | None:
        """Return how far this worker's share is; None while no item has trained, as in a loop over a range."""
        if self._share is None or self._share.cursor == Cursor(self._share.cursor.share):
            return None
        return self._share.cursor

    def begin_step(self) -> bool:
        """Choose the rates of a step; return whether the schedule may be ahead of the script's loop."""
        run = self._run
        self._script.uses.require_common(may_resume=False)
        if self._by_clock is not None:
            self._by_clock.worker = run.number
            follows = not (run.is_sharing or self._party.has_own_schedules)
            rates = self._by_clock.begin_step(run.step, run.state, is_quiet=not follows)
            self._rates = rates if follows else None
            return False
        if self._party.own is not None:  # each party has its own steps and schedule
            return False
        if run.state.schedule is not None and run.state.schedule.clock:
            raise QuorateError(
                "the other workers save steps by `quorate.split_work`, but this script does not",
                "run the same script on all, and call `quorate.split_work` within the `with`",
            )
        schedules = self.schedules
        if run.made < FIRST_STEPS or run.made % FIRST_STEPS == 0:  # the first process may read them alone
            schedules.script_reads_steps = bool(run.team.follow_numbers([self._script.clock.was_read])[0])
        schedules.worker = run.number
        schedules.round_steps = 2 * run.state.pace.cycle
        self._rates = schedules.begin_step(run.step, run.made, run.state.schedule)
        if not run.made and run.settings.steps is None and schedules.own.may_rise_after_end:
            self._require_no_skipped_steps()
        return run.step > run.made or schedules.has_taken_over

    def _require_no_skipped_steps(self) -> None:
        """Refuse a run that may outlast its schedule. With shared gradients, only a latecomer has skipped steps."""
        run = self._run
        if run.first_step or not run.settings.always_shares:
            self._script.findings.require_accepted("unknown length", *_UNKNOWN_LENGTH)

    def propose(self, optimizer: int) -> Proposal:
        """Return the run's learning rates for an optimizer, and the factors that the server has measured."""
        pace = self._run.state.pace
        optimizers = self._script.optimizers
        first = sum(len(each.param_groups) for each in optimizers[:optimizer])
        rates = None if self._rates is None else self._rates[first:]
        factors = RateFactors(pace.boost, pace.stretch, rates, pace.gain)
        return Proposal(factors, pace.adaptive_rate, warm_up=self.fresh.get_factor(optimizers[optimizer]))

    def begin_clock(self, trials: GainTrials, number: int) -> Place:
        """Follow the run's clock. The data have a share for each of the first `workers`, which others may take over."""
        run = self._run
        clock = self._script.clock
        self._trials = trials
        self._by_clock = ClockSchedule(clock, self._script.optimizers, run.number, run.step, run.warn, run.log_once)
        division = self._script.division
        processes = run.team.size // run.shards
        division.node_size = processes
        if division.is_given:  # a worker's processes together have one machine's batch
            division.pieces = Pieces(processes, joined=processes)
        self.begin_local_steps()
        if run.first_step:  # an earlier process may have had this number, and so its order
            number += run.workers + run.first_step
        rank, shard = divmod(run.team.rank, run.shards)
        self._share = Share(Cursor(min(number, run.workers)), run.workers, rank, processes, clock)
        # The first workers' places don't depend on their numbers of processes, which may differ.
        place = number + run.workers * rank if number < run.workers else number * processes + rank
        size = run.workers * processes
        return Place(place, size, run.settings.seed, is_fixed=False, share=self._share, shard=shard)

    def begin_local_steps(self) -> None:
        """Let each process take steps of its own, if a clock gains by that."""
        self._made_without_clock = self._run.made
        self.follow_division()

    def follow_division(self) -> None:
        """Divide the next steps as the server says. Processes that divide a step average their gradients."""
        run = self._run
        division = self._script.division
        division.is_exact = (run.settings.always_shares or run.state.pace.divides) and division.setting
        division.parts = 1.0
        may_gain = run.state.pace.adaptive_rate or run.settings.program == "auto"
        if self._party.bears_gain and may_gain and not run.is_sharing and not division.joins_node:
            division.node_size = 1  # from now on, their optimizers differ
            run.team.begin_own_steps()

    def follow_clock(self) -> None:
        """Tell the script's clock how far the run is; after its end, the script only stops to validate and save."""
        run = self._run
        clock = self._script.clock
        if self._by_clock is None or self._share is None or self._trials is None:
            return
        self.follow_division()
        if self._is_denied_gain():
            run.warn(SpeedLimit(self._trials.explain_no_gain(_OTHER_WORKER)))
        offer = run.state.cursor
        if offer is not None and offer.share != self._share.cursor.share:
            self._share.cursor = offer
        if not (run.is_sharing and run.made):  # then the totals tell where the others are
            self._by_clock.worker = run.number
            self._by_clock.follow(run.step, run.state, run.state.pace.gain)
        if run.is_over:
            clock.due = self.count_clock_steps()
            clock.is_behind = False

    def _is_denied_gain(self) -> bool:
        """Return whether "auto" keeps the rate, although it has had time to learn that this worker bears more."""
        run = self._run
        is_expected = run.settings.program == "auto" and self._party.bears_gain
        has_had_time = run.made - self._made_without_clock > FIRST_STEPS + 2 * run.state.pace.cycle
        pace = run.state.pace
        return is_expected and has_had_time and not (pace.adaptive_rate or pace.shares_gradients)

    def count_clock_steps(self) -> int:
        """Return the length of a run that has ended, at most."""
        run = self._run
        schedule = run.state.schedule
        return run.settings.steps or 2 * max(run.step, 0 if schedule is None else schedule.clock)
