"""The transport through a federation's server, which sets the pace of a script's steps, and ends its run."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from quorate.core.errors import QuorateError, RunError
from quorate.core.log import print_event
from quorate.core.prng import Rand
from quorate.engines.processes.coroutines import drive
from quorate.loops._federation.early_end import describe_departure
from quorate.loops._federation.parties.party import FederatedParty
from quorate.loops._federation.parties.terms import describe_sharing
from quorate.loops._federation.parties.worker import PartyWorker
from quorate.loops._federation.setup import Settings, to_worker
from quorate.loops._federation.worker import draws
from quorate.loops._federation.worker.clock_schedule import ClockSchedule
from quorate.loops._federation.worker.departure import Departure
from quorate.loops._federation.worker.fresh_optimizers import FreshOptimizers
from quorate.loops._federation.worker.gpu import WorkerGpu
from quorate.loops._federation.worker.invitation import read_invitation
from quorate.loops._federation.worker.link import GrpcLink
from quorate.loops._federation.worker.longer_loop import LongerLoop, describe_idle_steps
from quorate.loops._federation.worker.model_parts import ModelParts
from quorate.loops._federation.worker.preemption import STATUS, Preempted, Preemption
from quorate.loops._federation.worker.protections import Protections
from quorate.loops._federation.worker.reports import Reports
from quorate.loops._federation.worker.schedules import Schedules
from quorate.loops._federation.worker.script_end import RunEnded, ScriptEnd, describe_interruption, find_script_line
from quorate.loops._federation.worker.team import Team
from quorate.loops._log import RECEIVERS
from quorate.loops._parties.party import ALIKE, SHARDED, OwnData
from quorate.loops._script_warnings import warn_in_script
from quorate.loops.script._boost import RateFactors
from quorate.loops.script._clock import Place, Share
from quorate.loops.script._gain_trials import GainTrials
from quorate.loops.script._script_objects import ScriptObjects
from quorate.loops.script._seeds import Seed, list_seeds
from quorate.loops.script._shared_rates import read_rates
from quorate.loops.script._watched import WatchedScript
from quorate.loops.script.sharding import reshard
from quorate.loops.script.wrappers import _count_optimizer_steps
from quorate.programs._local_steps.planner import describe_rare_averages
from quorate.programs._local_steps.skew import describe_skew
from quorate.programs._rounds import messages
from quorate.programs._rounds.averager import OtherRun
from quorate.programs._rounds.choice import describe_pace
from quorate.programs._rounds.messages import PARAMETERS, Cursor, Ending, Hello, Report, Schedule, State
from quorate.programs._status import is_verbose
from quorate.training._rate_tolerance import find_memory
from quorate.training._step_response import StepResponse

_SLOW = 0.7  # the share of the run's steps below which a worker says how its data count
_FIRST_STEPS = 16  # of a worker, after which its speed is known
_EARLIER_RELEASE = "the server or a worker has a release before 0.8, or no `split_work`; update them"


def _make_hello(
    model: Mapping[str, Tensor], seeds: list[Seed], can_share: bool, patience: float, has_noise: bool
) -> Hello:
    return Hello(
        process=secrets.randbits(52),
        checksum=messages.compute_checksum(model[PARAMETERS]),
        crc=messages.compute_crc(model),
        generators=draws.describe_generators(),
        samplers=draws.describe_samplers(seeds),
        inherits=True,
        can_share=can_share,
        patience=min(patience, 1e9),
        withholds_metrics=has_noise,
    )


class ServerTransport:
    """See `Transport` for its methods, and `FederatedLoop` for its arguments."""

    steps_locally = True
    exchanges_gradients = False
    _state: State

    def __init__(
        self,
        script: WatchedScript,
        settings: Settings,
        invitation: str | os.PathLike[str],
        team: Team,
        timeout: float,
        objects: ScriptObjects,
        offload: bool | None,
        audited: Any = None,
        run: str | None = None,
        own: OwnData | None = None,
    ) -> None:
        self._script = script
        self._model = script.model
        self._optimizers = script.optimizers
        self._settings = settings
        self.extrapolates = settings.program == "diloco"
        self._invitation = invitation
        self._run_name = run
        self._timeout = timeout
        self._preemption = Preemption(self._end_script)
        self._is_preempted = False  # on the first process
        self._is_exchanging = False
        self._is_closing = False
        self._is_alone = False
        self.workers = settings.workers
        self._by_clock: ClockSchedule | None = None
        self._trials: GainTrials | None = None
        self._made_without_clock = 0
        self._share: Share | None = None
        self._fresh = FreshOptimizers(() if settings.audits else self._optimizers)  # whose steps must be the script's
        self._team = team
        self.shards = team.size if team.is_sharded else 1
        self._parts = ModelParts(self._model, self._optimizers, settings, team)
        if not team.is_sharded:
            trained = list(self._parts.trained.values())
            self._parts.parameters.compensation = script.view_compensation(self._parts.setup.make_layout(), trained)
        self._draws = ExitStack()
        self._gpu = WorkerGpu(self._parts.parameters.device, offload)
        self._worker: PartyWorker | None = None
        self._now: Callable[[], float] | None = None
        self._objects = objects
        self.step = 0
        self._first_step = 0
        self._made = 0  # also after the run's end
        self._is_in_step = False  # whether the rates of the present step are chosen
        self._rates: Sequence[float] | None = None
        self.is_over = False
        self._news = 0  # how often the first process has had a new state or model for the others
        self._reloads = 0
        self._first_batch_checksum = 0
        self.samples = 0
        self._warned: set[str] = set()
        self.script_reads_steps = False
        self._has_left = False
        self._has_left_pass = False
        self._is_replayable = False  # whether the function of `audited` runs, which may go on after its update
        self.interrupts = True
        self._has_told_weight = False
        self._counted_from = (0, 0)  # this worker's steps and the run's, from which its speed counts
        self._has_told_skew = False
        self._trained = [self._parts.find_trained([each]) for each in self._optimizers]
        self._has_loaded_frozen = False
        script.loads.on_untrained = self._note_untrained
        if problem := script.describe_undone_merges():
            raise QuorateError(
                f"{problem}, by which a federation keeps them together",
                "use an optimizer that updates the weights in place, such as AdamW with `torch.autocast`; or leave out"
                ' `federation`, and use "auto" in a process group',
            )
        self._protections = Protections(script, self._parts, audited, self.warn)
        if own is not None and team.is_sharded:
            raise QuorateError(*SHARDED)
        counts = self._protections.counts
        self._party = FederatedParty(own, script, self._parts, team, objects, self, self._ask, self.get_step, counts)
        self.party = self._party.party
        self._shared_rates: dict[int, Sequence[float]] = {}  # of the last step, by optimizer
        self._longer_loop = LongerLoop()
        self._passes = 0.0
        self._loop_steps: int | None = None  # of a loop that is longer than the run, once that has ended

    @property
    def reads_gradients(self) -> bool:
        """Whether the parties share them."""
        return self._party.is_sharing

    def get_step(self) -> int:
        """Return the run's step, as far as this worker knows."""
        return self.step

    def _ask(self, call: Callable[[PartyWorker], Coroutine[Any, Any, Any]]) -> Any:
        """Run a call that waits for the other parties; see `Run`."""
        result = None
        if self._worker is not None:
            self._reports.note_computing()
            result = self._run(call(self._worker))
            self._reports.end_exchange()
        self._follow_worker()
        if self.is_over:
            self._follow_clock()
        return self._team.gather(result)[0]

    def _follow_pace(self) -> None:
        """Share gradients or take local steps from the next step on, as the server says."""
        was_sharing = self._party.is_sharing
        self._party.follow_pace(self._state.pace.shares_gradients and not self.is_over)
        if self._party.is_sharing and not was_sharing:
            self.log(describe_sharing(self._parts.setup))
        if was_sharing and not self._party.is_sharing and not self.is_over:
            self._shared_rates = {}
            self._made_without_clock = self._made
            self._begin_own_steps()
            if not self._state.pace.skew:
                self.log(f"step {self.step}: {ALIKE}")

    def _begin_own_steps(self) -> None:
        may_gain = self._state.pace.adaptive_rate or self._settings.program == "auto"
        if self._trials is not None and self._trials.bear_gain and may_gain and not self._party.is_sharing:
            self._team.begin_own_steps()

    def start(self, stack: ExitStack) -> None:
        """Get the run's model and step, and other random numbers than the other workers."""
        invitation = read_invitation(self._invitation, print_event)._replace(run=self._run_name)
        self._preemption.watch(stack)
        identity = invitation.identity
        if len(set(self._team.gather(identity.name))) > 1:
            raise QuorateError(
                "the processes of one process group are one worker, but have different invitations",
                "start each worker by itself, with `python` or `torchrun --standalone`",
            )
        samplers = self._objects.list_samplers()
        seeds = list_seeds(samplers)
        protections = []
        if self._team.is_first:
            protections = self._protections.start(invitation, samplers, stack)
            model = self._parts.read()
            link = GrpcLink(
                invitation,
                self._parts.setup,
                _make_hello(model, seeds, not self._team.is_sharded, self._timeout, self.party.keeps_steps),
                self._timeout,
                print_event,
                self._keep_team_waiting,
                self._protections,
            )
            stack.callback(link.close)
            identity = link.wait_for_identity()
        (number,) = self._team.wait_for_numbers([identity.number])
        list_schedulers = partial(self._objects.list_schedulers, self._optimizers)
        self._schedules = Schedules(self._optimizers, list_schedulers, to_worker(number), self._team.size, self.warn)
        repeats = None
        if self._team.is_first:
            repeats = self._begin_rounds(link, to_worker(number), model, stack)
        self._number = number
        self._began = 0.0 if self._now is None else self._now()
        self._end = ScriptEnd(self._team, self._now, stack)
        self._follow_worker()
        self._first_step = self.step
        welcome = None if self._worker is None else self._worker.averager.welcome
        inherited = welcome and (welcome.warms_up, welcome.scale)
        (same_generator, same_samplers), (warms_up, scale) = self._team.gather([repeats, inherited])[0]
        if self.step and warms_up and not _count_optimizer_steps(self._optimizers[0]):
            self._fresh.begin(self.step, scale)
        rand = Rand(self._settings.seed).fold("worker", number, self.step)
        self.has_new_seeds = bool(same_generator or same_samplers)
        if same_generator:
            draws.reseed_generators(rand)
        if same_samplers:
            draws.reseed_samplers(seeds, rand)
        if self._worker is not None:
            note = f"step {self.step}: `{identity.name}` has the run's model; {self._settings.describe_training()}"
            if self.has_new_seeds:
                note += "; this worker's random generators were reseeded, so that its batches differ from the others'"
            print_event(note)
        for line in protections:
            print_event(line)
        self._print_choice()
        stack.callback(self._party.close)
        stack.callback(self._party.validator.close)
        if self.party.own is not None:
            if self._first_step:
                self._party.validator.join_late(stack)
            self.party.count_rows()  # also after the run's end, since the script's epochs depend on that
            if self._settings.program != "auto" and not self.is_over:
                self.party.warn_of_program(self._settings.program, self._model, steps_locally=True)
        self._follow_pace()
        if self.is_over:
            self.warn(
                "the server's run has ended already, so this worker trains nothing, and gets its last model; for a new"
                " run, start the server with another --out, and use one `with` for all epochs"
            )

    def _begin_rounds(
        self, link: GrpcLink, worker: int, model: dict[str, Tensor], stack: ExitStack
    ) -> tuple[bool, bool]:
        """Wait for the run's model; return whether another process has had the same generators, and samplers."""
        self._now = link.now
        self._reports = Reports(link.now, self._settings.steps, self.warn)
        if not self._protections.has_noise:
            RECEIVERS.append(self._reports.add)
            stack.callback(RECEIVERS.remove, self._reports.add)
        self._method = self._parts.setup.make_method()
        packer = self._protections.make_packer(worker, lambda: self.party.weight)
        self._party.holder = self._protections.find_holder(worker)
        self._worker = PartyWorker(
            self._method, link, worker, self._parts, model, self._describe, self._take_report, packer
        )
        self._worker.awaits_rounds = len(self._optimizers) > 1  # whose graphs may need each other's weights
        self._link = link
        self._party.validator.reads_tallies = lambda: link.revision.reads_tallies
        self._departure = Departure(self._worker, link, self._parts.setup, self._reports, self._preemption, self.warn)
        stack.callback(self._departure.close)
        self._run(self._worker.begin())
        if link.warning:
            self.warn(f"this worker {link.warning}; it trains all the same, and always at the run's learning rates")
        self._reports.begin()
        welcome = self._worker.averager.welcome
        if self._protections.has_noise:  # no server may choose its seeds
            if welcome.step and not welcome.is_last:
                self.warn(
                    f"this worker joins at step {welcome.step}, but Opacus counts only its further steps; if the same"
                    f" data"
                    " have trained before, epsilon is too low unless the script has loaded the accountant's state"
                )
            return False, False
        return welcome.same_generator, welcome.same_samplers

    def _run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a call of the worker; if the server is lost, refuses it, or has another run, save the model."""
        self._is_exchanging = True  # which stays so after an error, since a merge may be incomplete
        try:
            with torch.no_grad():
                result = drive(coroutine)
        except RunError as error:
            if isinstance(error, OtherRun) or not self._link.is_connected:
                raise self._departure.add_rescue(error) from None
            raise
        except Preempted:
            self._script.was_interrupted = True
            raise
        self._is_exchanging = False
        return result

    def _keep_team_waiting(self) -> None:
        if not self._is_alone:
            self._team.keep_waiting()

    def _end_script(self) -> None:
        """End the script after SIGTERM, unless a step or an exchange is changing the model."""
        if not (self._is_in_step or self._is_exchanging or self._is_replayable or self._is_closing):
            self._is_closing = True
            self._script.was_interrupted = True
            raise Preempted

    def begin_exit(self, error: BaseException | None) -> None:
        """Hand in the steps of a script that an exception ends after SIGTERM; its other processes may be gone."""
        self._is_closing = True
        if error is not None:
            self._script.between_passes.close()
        if error is None or self._preemption.seconds is None:
            return
        if isinstance(error, SystemExit) and not error.code:  # Lightning's; nobody would replace such a worker
            error.code = STATUS
        if self._worker is None or self.is_over or self._has_left:
            return
        if self._team.is_sharded:
            self.log("this worker ends between two steps, so the unsent steps of its sharded model are lost")
            return
        if self._is_exchanging:
            self.log("this worker ends within an exchange, so its unsent steps are lost")
            return
        self._is_alone = True
        try:
            self._require_no_load()
            self._run(self._departure.hand_in())
        except QuorateError as failure:
            self.log(f"this worker can't hand in its last steps: {failure}")

    def _describe(self) -> Mapping[str, Any]:
        schedule = self._describe_schedule()
        rate = max(self._rates or schedule.rates, default=0.0)
        fields = {
            "first_batch": self._first_batch_checksum,
            "samples": self.samples if self.party.own is None else self.party.own.rows,
            "passes": self._passes,
            "follows_validation": self._party.validator.has_just_pooled if self._has_left else None,
            "rate": rate * self._fresh.warm_up,
            "scale": self._fresh.scale,
            "cursor": self._describe_cursor(),
            "momentum": max(find_memory(each).momentum for each in self._optimizers),
            "schedule": schedule,
            "entry_seconds": self._gpu.entry_seconds,
        }
        if self._trials is not None:
            fields["momentum"] = max(map(self._trials.find_momentum, range(len(self._optimizers))))
            fields["bears_gain"] = self._trials.bear_gain
            fields["has_fixed_length"] = all(each.has_fixed_length for each in self._trials.responses)
            fields["processes"] = self._team.stepping
            fields["warms_up"] = any(each.warms_up for each in self._trials.responses)
        return self._protections.withhold(fields)

    def _describe_schedule(self) -> Schedule:
        if self.party.own is None:
            return (self._by_clock or self._schedules).describe()
        # The numbers of a party's schedulers follow from its own loader, so they suit no other, and show its size.
        schedule = Schedule(step=self.step, made=self._made, rates=read_rates(self._optimizers))
        if self._by_clock is not None:
            schedule = self._by_clock.describe()
        if len(self._shared_rates) == len(self._optimizers):
            return schedule.model_copy(update={"rates": tuple(chain(*self._shared_rates.values()))})
        hides_rates = self._settings.secure_aggregation and (self.party.has_own_schedules or self._by_clock is None)
        return schedule.model_copy(update={"rates": ()}) if hides_rates else schedule

    def _take_report(self, has_ended: bool) -> Report | None:
        assert self._worker is not None
        if self._worker.averager.reloads != self._reloads:  # its values are of a model that was just given up
            return None
        return self._reports.take(has_ended)

    def _describe_cursor(self) -> Cursor | None:
        """Return how far this worker's share is; None while no item has trained, as in a loop over a range."""
        if self._share is None or self._share.cursor == Cursor(self._share.cursor.share):
            return None
        return self._share.cursor

    def train(self) -> Iterator[Any]:
        """Make the steps of `audited` until the run ends, and yield the result of each."""
        assert self._worker is not None
        while not self.is_over:
            self._is_replayable = True
            result = self._protections.take_audited_step(self.step, self._worker.averager.common)
            self._is_replayable = False
            self.end_step(is_late=False)
            self._script.accept_weights(0)
            yield result

    def _follow_worker(self) -> None:
        """Give all processes the step of the first one, the server's state, and the parameters that have changed."""
        before = getattr(self, "_state", None)
        news = self._news
        reloads = self._reloads
        worker = 0
        places: list[slice] = []
        if self._worker is not None:
            averager = self._worker.averager
            places, averager.changed = averager.changed, []
            news += bool(places) or averager.state is not before
            self.step = self._worker.step
            self._state = averager.state
            self.is_over = self._worker.is_over
            reloads = averager.reloads
            worker = averager.worker
        numbers = [self.step, news, reloads, worker, int(self._preemption.is_fatal)]
        self.step, news, reloads, worker, is_preempted = self._team.wait_for_numbers(numbers)
        self._is_preempted = bool(is_preempted)
        (self._by_clock or self._schedules).worker = worker
        if reloads != self._reloads:
            self._reloads = reloads
            self._parts.reset_optimizers()
            self._fresh.begin(self.step, None)
            self._counted_from = (self._made, self.step)
            if self._worker is not None:
                self._reports.begin()
        if news != self._news and self._team.size > 1:
            self._share_news(places)
        self._news = news
        if before is not None and describe_pace(self._state.pace) != describe_pace(before.pace):
            self._print_choice()
        if self._state.pace.skew and not self._has_told_skew and self.party.own is None:
            self._has_told_skew = True
            self.log(f"step {self.step}: {describe_skew(self._state.pace.skew)}")
        is_restarted_party = self.party.own is not None and self._first_step > 0
        if self._state.same_batch and not is_restarted_party:  # whose predecessor has had the same data
            self.warn(
                "another process has begun with the same batch, so they may duplicate each other's work; shuffle by"
                " the global generators within the `with`, or pass the loader or its generator as `sampler=`"
            )

    def _print_choice(self) -> None:
        if self._worker is not None and self._settings.program == "auto" and not self._state.pace.shares_gradients:
            if is_verbose():
                print_event(f"step {self.step + 1}: {describe_pace(self._state.pace)}")
            if self._by_clock is not None and (text := describe_rare_averages(self._state.pace.cycle)):
                print_event(text)

    def _share_news(self, places: Sequence[slice]) -> None:
        own = None
        if self._worker is not None:
            state = self._state.model_dump(mode="json", include=set(State.model_fields))
            own = (state, self.is_over, [(each.start, each.stop) for each in places])
        state, self.is_over, ends = self._team.gather(own)[0]
        if self._worker is None:
            self._state = State.model_validate(state)
        self._team.follow_tensors(self._parts.list_tensors([slice(*each) for each in ends]))

    def _follow_model(self) -> None:
        if self._team.is_sharded:  # the first process may be writing to the others' shards
            self._team.wait_for_numbers([])
        if self._team.size > 1:
            self._team.follow_tensors(self._parts.list_tensors([slice(0, len(self._parts.parameters))]))

    def _load_servers_model(self) -> None:
        reshard(self._model)
        if self._worker is not None:
            self._parts.write(self._worker.averager.common)
        self._follow_model()

    def before_update(self, optimizer: int) -> RateFactors:
        """Return the run's learning rates, raised as far as the pace wants."""
        self._protections.require_allowed_update(optimizer)
        if not self._is_in_step and not self._is_replayable:  # whose rates follow from the run's step alone
            self._is_in_step = True
            self._begin_step()
        if self.is_over:
            return RateFactors()
        self._require_no_load()
        first = sum(len(each.param_groups) for each in self._optimizers[:optimizer])
        rates = None if self._rates is None else self._rates[first:]
        if self._party.is_sharing:
            return self._share_gradients(optimizer, rates)
        boost = self._state.pace.boost * self._fresh.get_factor(self._optimizers[optimizer])
        factors = RateFactors(boost, self._state.pace.stretch, rates, self._gain)
        if self._trials is None or not self._state.pace.adaptive_rate:
            return factors
        return self._trials.complete(optimizer, factors)

    def _share_gradients(self, optimizer: int, rates: Sequence[float] | None) -> RateFactors:
        """Return the factors of an update with the parties' mean gradient; `rates` replace their mean."""
        factors = self._party.before_update(optimizer)
        if factors.rates is not None:
            self._shared_rates[optimizer] = factors.rates
        boost = factors.boost * self._fresh.get_factor(self._optimizers[optimizer])
        factors = factors._replace(boost=boost, rates=rates or factors.rates)
        if self._trials is None or not self._trials.bear_gain:
            return factors
        return self._trials.complete(optimizer, factors)

    @property
    def _gain(self) -> float:
        return max(1.0, self._state.pace.boost)

    def begin_clock(self) -> Place:
        """Follow the run's clock. The data have a share for each of the first `workers`, which others may take over."""
        if self._protections.has_noise:
            raise QuorateError(
                "`quorate.split_work` draws other batches than Opacus counts, and lets other workers train on the"
                " same data",
                "give `samples=`, with which each party keeps its own steps; or iterate over the loader of"
                " `make_private` itself",
            )
        responses = [StepResponse(*each) for each in self._team.gather(self._script.observe_steps())[0]]
        self._trials = GainTrials(self._optimizers, responses, self._settings.max_gain)
        self._made_without_clock = self._made
        if not self._state.pace.adaptive_rate and not (self._settings.program == "auto" and self._trials.bear_gain):
            self.warn(self._trials.explain_no_gain())
        else:
            self._trials.tell_of_added_momentum(self)
        self.party.responses = responses
        if self.party.own is None:
            self.log("`split_work` assumes that all workers have the same data; give `samples=` if each has its own")
        clock = self._script.clock
        self._by_clock = ClockSchedule(clock, self._optimizers, to_worker(self._number), self.step, self.warn)
        self._team.separate_draws(self._draws)
        self._begin_own_steps()
        number = self._number
        if self._first_step:  # an earlier process may have had this number, and so its order
            number += self.workers + self._first_step
        shard = self._team.rank % self.shards
        rank = self._team.rank // self.shards
        processes = self._team.size // self.shards
        self._share = Share(Cursor(min(number, self.workers)), self.workers, rank, processes, clock)
        self._follow_clock()
        # The first workers' places don't depend on their numbers of processes, which may differ.
        place = number + self.workers * rank if number < self.workers else number * processes + rank
        size = self.workers * processes
        return Place(place, size, self._settings.seed, is_fixed=False, share=self._share, shard=shard)

    def _follow_clock(self) -> None:
        """End the run at its last step; after the end, the script only stops where it validates and saves."""
        clock = self._script.clock
        if self._by_clock is None or self._share is None or self._trials is None:
            return
        if self._is_denied_gain():
            self.warn(self._trials.explain_no_gain(_EARLIER_RELEASE))
        offer = self._state.cursor
        if offer is not None and offer.share != self._share.cursor.share:
            self._share.cursor = offer
        if not self.is_over and clock.time == self._settings.steps:
            clock.is_behind = False
            self._send_last_steps(has_stepped=True)
        if not (self._party.is_sharing and self._made):  # then the totals tell where the others are
            self._by_clock.follow(self.step, self._state, self._gain)
        if self.is_over:
            clock.due = self._count_clock_steps()
            clock.is_behind = False

    def _is_denied_gain(self) -> bool:
        """Return whether "auto" keeps the rate, although it has had time to learn that this worker bears more."""
        is_expected = self._settings.program == "auto" and self._trials is not None and self._trials.bear_gain
        has_had_time = self._made - self._made_without_clock > _FIRST_STEPS + 2 * self._state.pace.cycle
        pace = self._state.pace
        return is_expected and has_had_time and not (pace.adaptive_rate or pace.shares_gradients)

    def _count_clock_steps(self) -> int:
        """Return the length of a run that has ended, at most."""
        schedule = self._state.schedule
        return self._settings.steps or 2 * max(self.step, 0 if schedule is None else schedule.clock)

    def begin_pass(self) -> None:
        """Note that the script may validate within this pass; the workers of a federation don't wait here."""
        self._has_left_pass = False

    def expect_uneven_steps(self) -> None:
        """See `begin_pass`."""

    def end_pass(self, is_regular: bool) -> None:
        """See `begin_pass`."""

    def leave_pass(self) -> None:
        """Note that an error may be ending the script, which must then wait for nobody."""
        self._has_left_pass = True

    def show_between_passes(self, is_together: bool) -> AbstractContextManager[None]:
        """Return a context with the server's last model, if all processes of this worker can get it."""
        if self._has_left or self._is_exchanging or (self._team.size > 1 and not is_together):
            return nullcontext()
        if self.is_over:
            if not self._fetch_earlier_model():
                return nullcontext()
        elif not self._prepare_validation(may_wait=not self._has_left_pass):
            return nullcontext()
        return self._script.shown.show(self._load_servers_model_on_all)

    def _fetch_earlier_model(self) -> bool:
        """Return whether a party has got the model of a validation that it has missed before the run's end."""
        validator = self._party.validator
        if not validator.is_latecomer or self._has_left_pass:
            return False
        validator.pause()
        return validator.has_earlier_model

    def _prepare_validation(self, may_wait: bool) -> bool:
        """Return whether to show the server's model; with shared gradients, each party has a newer common one."""
        is_current = may_wait and not self._has_left and self._party.prepare_validation()
        return is_current or not self._state.pace.shares_gradients

    def _load_servers_model_on_all(self, own_values: list[tuple[Tensor, Tensor]]) -> None:
        self._set_own_model_aside(own_values)
        self._follow_model()

    def count_lag(self) -> int:
        """Return the steps in which all fragments are exchanged."""
        return self._state.pace.cycle

    def gather(self, value: Any) -> list[Any]:
        """Return a JSON value of each of this worker's processes."""
        return self._team.gather(value)

    def gather_replicas(self, value: Any) -> list[Any]:
        """Do the same, unless each has its own shard."""
        return [value] if self._team.is_sharded else self.gather(value)

    def now(self) -> float:
        """Return the seconds since this worker has got the run's model; only its first process counts them."""
        return 0.0 if self._now is None else self._now() - self._began

    def read_own_seconds(self) -> float:
        """Return the time outside the exchanges with the server."""
        return 0.0 if self._worker is None else self._worker.read_own_seconds()

    def log(self, text: str) -> None:
        """Print a line on the first process."""
        if self._worker is not None:
            print_event(text)

    def _begin_step_by_clock(self, schedule: ClockSchedule) -> None:
        if not self.is_over:
            self._script.uses.report(may_resume=False)
            self._rates = schedule.begin_step(self.step, self._state)
            if self._party.is_sharing or self.party.has_own_schedules:
                self._rates = None
        elif self.interrupts and self._script.clock.time > self._count_clock_steps():
            raise self._interrupt(find_script_line())

    def _begin_step(self) -> None:
        if self._by_clock is not None:
            self._begin_step_by_clock(self._by_clock)
            return
        if not self.is_over and self.party.own is not None:  # each party has its own steps and schedule
            self._script.uses.report(may_resume=False)
        elif not self.is_over:
            if self._state.schedule is not None and self._state.schedule.clock:
                raise QuorateError(
                    "the other workers skip steps by `quorate.split_work`, but this script does not",
                    "run the same script on all, and call `quorate.split_work` within the `with`",
                )
            self._script.uses.report(may_resume=False)
            if self._made < _FIRST_STEPS or self._made % _FIRST_STEPS == 0:  # the first process may read them alone
                self._schedules.script_reads_steps = bool(self._team.follow_numbers([self.script_reads_steps])[0])
            self._schedules.round_steps = 2 * self._state.pace.cycle
            self._rates = self._schedules.begin_step(self.step, self._made, self._state.schedule)
            if self.step > self._made and self._settings.steps is None:
                self.warn(
                    "this worker has skipped steps, but the length of the run is unknown: it ends when a worker's own"
                    " loop does, which may be after the end of a learning rate schedule; give `steps` to all workers"
                )
            is_ahead = self.step > self._made or self._schedules.has_taken_over
            if is_ahead and self.interrupts and self._schedules.own.is_exhausted():
                self._send_last_steps()
        if self.is_over and self._loop_steps is None:
            self._compare_loops()
        if self.is_over or self._has_left:
            self._schedules.own.hold()
            if self.interrupts and not self._may_go_on():
                raise self._interrupt(find_script_line())

    def _compare_loops(self) -> None:
        """Warn if the script has passes left that the worker whose loop has ended the run has made."""
        steps = self._longer_loop.compare(self._state.passes, self.step)
        self._loop_steps = self._team.follow_numbers([steps])[0]
        if self._loop_steps:
            self.warn(describe_idle_steps(self.step, self._loop_steps))

    def _may_go_on(self) -> bool:
        total = self._loop_steps or self.step
        return self.is_over and self._end.allow_step(self._made, self._schedules.loaded_steps, total)

    def _interrupt(self, line: str) -> RunEnded:
        """Say what has not run of a loop that is left at a line, and return the exception that leaves it."""
        self._script.was_interrupted = True
        self._load_servers_model()  # the last forward pass has changed the running statistics
        text = describe_interruption(line, self._made, self.step, self._script.is_enclosed)
        if not self._script.is_enclosed:
            return RunEnded(text)
        if self._made < self.step or self._script.uses.has_any_use:
            self.warn(text)
        elif self._worker is not None:  # a loop that is meant to be ended
            print_event(text)
        return RunEnded()

    def after_update(self, optimizer: int) -> None:
        """Undo an update after the run's end."""
        if self.is_over:
            self._load_servers_model()

    def end_step(self, is_late: bool) -> None:
        """Send and merge what is due."""
        if self._is_replayable:
            return
        if not self._made:
            self._warn_of_repeated_samples()
            if self._settings.steps is None and not (self.party.own or self._by_clock or self._protections.has_noise):
                self._longer_loop.find_loader()
            if not self._protections.hides_data and self._script.describe_data():
                self._script.tell_of_repeated_data("if the other workers read the same data")
            # Shared gradients are the same at all parties, whatever their batches are.
            parameters = () if self._party.is_sharing else self._model.parameters()
            self._first_batch_checksum = self._script.first_batch._compute_checksum(parameters) % (1 << 52)
        self._made += 1
        self._is_in_step = False
        self._end.count_step()
        self._party.end_step()
        if self.is_over:
            self._follow_pace()
            return
        self._team.average_steps(self._parts.list_averaged)
        self._fresh.end_step(self._script.clock.gain)
        if self._worker is not None:
            if self._made == 1:
                has_stepped = all(each.state for each in self._optimizers)
                self._gpu.take_over(self._worker.averager, self._method, has_stepped, print_event)
            self._gpu.end_step()
            self._reports.begin_exchange()
            self._run(self._worker.after_step(self._is_step_computed))
            self._reports.end_exchange()
            self._tell_weight()
        self._follow_worker()
        self._follow_clock()
        self._follow_pace()
        if self._is_preempted and not self.is_over:
            self._send_last_steps(has_stepped=True)
            self._end_script()

    def _warn_of_repeated_samples(self) -> None:
        """Tell a replacement that begins its data anew. Augmentations would hide that from a comparison of batches."""
        if self._worker is None or not self._worker.averager.welcome.has_predecessor:
            return
        step = self._first_step
        knows_place = self._by_clock or self.script_reads_steps or self._schedules.loaded_steps
        draws_own_batches = self._settings.audits or self._protections.has_noise or self._settings.own_data
        if step and not (self.is_over or knows_place or draws_own_batches) and draws.may_repeat_samples(step):
            self.warn(
                f"this worker joins at step {step}, but begins its data anew, so it may repeat the samples of a worker"
                " that it replaces, and leave others out. Iterate over `quorate.split_work(loader)`, or begin at"
                " `loop.steps`; batches that are drawn at random by a global generator, or by one that is given as"
                " `sampler=`, need neither"
            )

    def _is_step_computed(self) -> bool:
        self._reports.note_computing()
        return self._gpu.is_computed()

    def _tell_weight(self) -> None:
        """Say once what the run minimises, if this worker makes so few of its steps that the weightings differ."""
        assert self._worker is not None
        if self._worker.averager.welcome.step and self._made <= self._settings.period:
            # A newcomer skips the steps that the others had made in its first round, however fast it is.
            self._counted_from = (self._made, self._worker.step)
        made = self._made - self._counted_from[0]
        speed = made / (self._worker.step - self._counted_from[1] or 1)
        if self._has_told_weight or made < _FIRST_STEPS or not 0 < speed < _SLOW:
            return
        self._has_told_weight = True
        if self._settings.aggregator == "mean" and self._settings.weighting == "samples" and not self.party.own:
            print_event(
                f"this worker has made {speed:.0%} of the run's steps. Each trained sample counts once, so its data"
                " count less than a faster worker's; weighting=\"equal\" minimises the mean of the workers' losses"
            )

    def get_trained(self, optimizer: int) -> Mapping[str, Tensor]:
        """Return the parameters that were trainable at the start."""
        return self._trained[optimizer]

    def _note_untrained(self, module: nn.Module, key: str) -> None:
        self._has_loaded_frozen |= key in module._parameters

    def _require_no_load(self) -> None:
        """Refuse loaded weights, unless the script has put its own back, as after a validation."""
        has_loaded = self._has_loaded_frozen and self._parts.compute_frozen_checksum() != self._parts.setup.frozen
        self._has_loaded_frozen = False
        for number in filter(self._script.loads.has_any, range(len(self._optimizers))):
            has_loaded |= bool(self._script.loads.find_changed(number))
            self._script.accept_weights(number)
        if has_loaded:
            raise QuorateError(
                f"weights were loaded after step {self.step}, which the other workers would take for progress",
                "load initial weights before the `with`; to continue a run, load nothing: its server has the model",
            )

    def warn(self, text: str) -> None:
        """Warn once, on the first process."""
        if text not in self._warned and self._worker is not None:
            self._warned.add(text)
            warn_in_script(text)

    def has_own_model(self) -> bool:
        """Compare a sample of the parameters with the server's."""
        if self._worker is None or not self._made or self.is_over or self._has_left or self._party.is_sharing:
            return False
        return self._parts.differs_from(self._worker.averager.common[PARAMETERS])

    def show_common(self) -> AbstractContextManager[None]:
        """Return a context with the server's last model, which only the first process of a worker has."""
        if self._team.is_sharded:  # which no process can use alone
            return self.show_on_all()
        if not self._prepare_validation(may_wait=self._team.size == 1):
            return self._script.shown.show(lambda own_values: None)
        if self._worker is None:
            warn_in_script(
                "only the first process of a worker has the server's model, so `loop.common()` shows the worker's own"
                " here; use `loop.averaged()` on all processes"
            )
        return self._script.shown.show(self._set_own_model_aside)

    @contextmanager
    def show_on_all(self) -> Iterator[None]:
        """Load the server's last model within this context; all processes of this worker must enter it."""
        shows_servers = self._prepare_validation(may_wait=True)
        with self._script.shown.show(self._set_own_model_aside if shows_servers else lambda own_values: None):
            self._follow_model()
            yield
        self._follow_model()

    def _set_own_model_aside(self, own_values: list[tuple[Tensor, Tensor]]) -> None:
        self._parts.set_aside(own_values)
        if self._worker is not None and self.party.own is not None:
            self._party.validator.load_model(self._worker)
        elif self._worker is not None:
            self._parts.write(self._worker.averager.common)

    def _check_last_weights(self) -> None:
        self._require_no_load()
        for number, writes in enumerate(self._script.writes):
            self._script.check_writes(number, is_last=True)
            if writes.written:
                self.warn(
                    f"the script writes to `{min(writes.written)}`, but the server's last model is made of compressed"
                    " changes, so it has those values only roughly; write them again after the loop"
                )

    def _send_last_steps(self, has_stepped: bool = False) -> None:
        """Leave the run, or end it, and load its last model; `has_stepped`: the script has not run since its step."""
        self._has_left = True
        reshard(self._model)
        if not self.is_over and not has_stepped:
            self._check_last_weights()
        clock = self._script.clock.time if self._by_clock else 0
        has_notice = self._preemption.seconds is not None and clock != self._settings.steps
        self._passes = self._longer_loop.count_passes(self._made) if not has_notice else 0.0
        if self._worker is not None and has_notice and not self.is_over:
            self._run(self._departure.hand_in())
        elif self._worker is not None:
            self._run(self._worker.finish(clock, self._choose_ending(clock)))
        self._is_exchanging = True  # the other processes wait here
        self._follow_worker()
        self._is_exchanging = False
        if not self.is_over and not has_notice:
            self.warn(describe_departure(self._settings, self.step, clock))

    def _choose_ending(self, clock: int) -> Ending:
        """Return what the end of a party's loop means for the others."""
        if self.party.own is None or self.is_over:
            return "usual"
        # With a clock, all parties have the same loop, so one that ends has been told so by a validation.
        steps = self._settings.steps
        is_common_end = steps is None or clock >= steps or self._party.validator.has_just_pooled
        knows_less = self._script.clock.is_behind or self._party.validator.lacks_result
        if self._by_clock is not None and is_common_end and not knows_less:
            return "run"
        self.log(f"step {self.step}: this party's loop has ended; it waits for the others', and gets their last model")
        return "own"

    def finish(self) -> None:
        """Send the last steps, and say what the script has missed."""
        if not self._has_left:
            self._send_last_steps()
        self._draws.close()
        # Lookahead writes after the step that ends the run.
        if any(len(each) > 1 for each in self._script.layers):
            self._load_servers_model()
        if self._end.cut_passes and not self._script.was_interrupted:
            self.warn(self._end.describe_cut_passes(self._made))
        if self.is_over and not self._script.was_interrupted:
            self._script.uses.finish(all_save=False, steps=self._script.clock.get_length())
        if self._parts.compute_frozen_checksum() != self._parts.setup.frozen:
            self.warn("parameters that no optimizer of the loop trains have changed; each worker keeps its own")

    def has_ended_loop(self, kind: type[BaseException] | None) -> bool:
        """Return whether the run's end has caused an exception, after which the script goes on."""
        if kind is StopIteration and self._end.cut_passes:  # the script has not expected its loader to end
            self._interrupt("`next()`")
            return True
        return kind is RunEnded
