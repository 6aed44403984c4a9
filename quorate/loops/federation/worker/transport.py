"""The transport through a federation's server, which sets the pace of a script's steps, and ends its run."""

from __future__ import annotations

import os
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import ExitStack
from contextvars import ContextVar
from functools import partial
from typing import Any

from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.log import print_event
from quorate.core.prng import Rand
from quorate.loops.federation.member.invitation import Invitation, read_invitation
from quorate.loops.federation.member.link import GrpcLink
from quorate.loops.federation.member.model_parts import ModelParts
from quorate.loops.federation.parties.worker import PartyWorker
from quorate.loops.federation.setup import Settings, to_worker
from quorate.loops.federation.worker import draws
from quorate.loops.federation.worker.common_model import ServerModel
from quorate.loops.federation.worker.connection import Connection
from quorate.loops.federation.worker.data_comparison import compare_loaders
from quorate.loops.federation.worker.gpu import WorkerGpu
from quorate.loops.federation.worker.leaving import Leaving
from quorate.loops.federation.worker.notices import FIRST_STEPS, Notices
from quorate.loops.federation.worker.party import FederatedParty
from quorate.loops.federation.worker.party_record import PartyRecord
from quorate.loops.federation.worker.private_party import PrivateParty
from quorate.loops.federation.worker.protections import Protections
from quorate.loops.federation.worker.rates import RunRates
from quorate.loops.federation.worker.schedules import Schedules
from quorate.loops.federation.worker.script_end import ScriptEnd
from quorate.loops.federation.worker.undone_merges import UndoneMerges
from quorate.loops.federation.worker.untrained_state import UntrainedState
from quorate.loops.node.team import Team
from quorate.loops.parties.party import ALIKE, NOT_DIVIDING, SHARDED, OwnData
from quorate.loops.privacy.guarantee import DifferentialPrivacy
from quorate.loops.script.clock import Place
from quorate.loops.script.script_objects import ScriptObjects
from quorate.loops.script.seeds import list_seeds
from quorate.loops.script.wrappers import _count_optimizer_steps
from quorate.loops.step.gradients import Gradients
from quorate.loops.step.transport import Proposal
from quorate.loops.step.trials import GainTrials
from quorate.loops.step.watched import WatchedScript
from quorate.programs.local_steps.skew import has_room_for_sharing
from quorate.programs.rounds.messages import State

_SHARDED = (
    "the workers of a federation can't average the gradients of a model that FSDP2 shards",
    'use "auto" with an optimizer that updates the weights in place, or leave out `federation`',
)
_SECOND_WITH = (
    "the server's run has ended with an earlier `with quorate.distributed(...)` of this script, so this one would train"
    " nothing",
    "use one `with` for all epochs; for another training, start the server with another --out",
)
_OWN_PARAMETERS = (
    "the script changes parameters that no optimizer of the loop trains. With differential privacy, a robust"
    " aggregator, audits or FSDP2, the workers can't exchange these, so they would end with different models",
    "keep these parameters outside `model`",
)
_FINISHED: ContextVar[int] = ContextVar("finished training", default=0)
"""The random number of the last training that this script has seen to its end."""


class ServerTransport:
    """See `Transport` for its methods, and `FederatedLoop` for its arguments."""

    has_server = True
    steps_locally = True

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
        privacy: DifferentialPrivacy | None = None,
    ) -> None:
        self._script = script
        self._objects = objects
        self._timeout = timeout
        self._read_invitation: Callable[[], Invitation] = lambda: read_invitation(invitation)._replace(run=run)
        self._undone = UndoneMerges(script, settings)
        settings = self._undone.settings
        if team.is_sharded and (own is not None or settings.always_shares):
            raise QuorateError(*(SHARDED if own is not None else _SHARDED))
        parts = ModelParts(script.model, script.optimizers, settings, team)
        if not team.is_sharded:
            trained = list(parts.trained.values())
            parts.parameters.compensation = script.view_compensation(parts.setup.make_layout(), trained)
        self.extrapolates = settings.program == "diloco"
        self.exchanges_gradients = settings.always_shares
        self.may_average = settings.may_share
        self.processes = Connection(script, team, parts, lambda: self.leaving.end_script(), self._follow_news)
        self._gpu = WorkerGpu(parts.parameters.device, offload)
        self._has_room_for_sharing = partial(has_room_for_sharing, parts.setup.make_layout(), parts.parameters.device)
        self._protections = Protections(script, parts, audited, self.processes.warn)
        arguments = (own, script, self.processes, self._ask, self._protections.counts)
        if privacy is None:
            self._party = FederatedParty(*arguments)
        else:
            self._party = PrivateParty(privacy, self._protections, *arguments)
        self.party = self._party.party
        self.common = ServerModel(script, self.processes, self._party.validator)
        self.passes = self.common
        self._rates = RunRates(script, self.processes, self.party)
        self._notices = Notices(script, self.processes, lambda: not team.is_sharded and self._has_room_for_sharing())
        self.leaving = Leaving(script, self.processes, self.common, self._rates, self._party.validator)
        # An epsilon does not cover what these send, and a worker that lies could spoil it for all.
        has_noise = self._protections.has_noise or privacy is not None
        may_pool = not (has_noise or settings.describe_obstacle_to_sharing())
        self._has_loader_to_compare = may_pool and own is None
        self._untrained = None
        if may_pool and not team.is_sharded:
            self._untrained = UntrainedState(script, self.processes, self._party)
        if self._protections.has_noise and settings.steps is None:  # each has its own data, and has planned its steps
            self.leaving.loops_differ = True
        self._draws = ExitStack()
        self._record: PartyRecord | None = None
        self._first_batch_checksum = 0
        self._may_ask_to_divide = settings.may_divide and not team.is_sharded
        self.samples = 0

    @property
    def is_over(self) -> bool:
        """Whether the server has sent its last model."""
        return self.processes.is_over

    @property
    def reads_gradients(self) -> bool:
        """Whether the parties share them."""
        return self.processes.is_sharing

    @property
    def measures_gain(self) -> bool:
        """Whether the server does; with "auto", it stops when it learns that the optimizers bear no gain."""
        run = self.processes
        return run.state.pace.adaptive_rate and (self.party.bears_gain or run.settings.program != "auto")

    def start(self, gradients: Gradients, stack: ExitStack) -> None:
        """Get the run's model and step, and other random numbers than the other workers."""
        run = self.processes
        self._party.gradients = gradients
        self._join(stack)
        if run.is_over and run.team.gather(self._get_training() == _FINISHED.get())[0]:
            raise QuorateError(*_SECOND_WITH)
        if self._untrained is not None:
            self._untrained.begin()
        self._notices.print_choice()
        self._party.start(stack)
        if self._record is not None:
            stack.enter_context(self._record.keep())
        if self.party.own is not None and not self.may_average and not run.is_over:
            self.party.check_program(run.settings.program, self._script.model, steps_locally=True)
        self._follow_pace()
        if run.is_over:
            run.log(
                "the server's run has ended already, so this worker trains nothing, and gets its last model; for a new"
                " run, start the server with another --out"
            )

    def _get_training(self) -> int:
        """Return the random number of the run; only the first process knows it."""
        worker = self.processes.worker
        return 0 if worker is None else worker.averager.training

    def _join(self, stack: ExitStack) -> None:
        run = self.processes
        team = run.team
        optimizers = self._script.optimizers
        invitation = self._read_invitation()
        run.preemption.watch(stack)
        identity = invitation.identity
        if len(set(team.gather(identity.name))) > 1:
            raise QuorateError(
                "the processes of one process group are one worker, but have different invitations",
                "start each worker by itself, with `python` or `torchrun --standalone`",
            )
        self._party.prepare(invitation, stack)
        samplers = self._objects.list_samplers()
        seeds = list_seeds(samplers)
        protections = []
        if team.is_first:
            protections = self._protections.start(invitation, samplers, stack)
            link, model = run.connect(invitation, seeds, self._timeout, self._protections, stack)
            identity = link.wait_for_identity()
            if self.party.own is not None:
                own = self._protections.ledger
                ledger = None if own is None else own.ledger
                self._record = PartyRecord(invitation, run.settings, self._party, ledger, lambda: link.claim)
        (self._number,) = team.wait_for_numbers([identity.number])
        run.number = to_worker(self._number)
        list_schedulers = partial(self._objects.list_schedulers, optimizers)
        self._rates.schedules = Schedules(
            optimizers, list_schedulers, run.number, team.size, self._script.findings, run.warn, run.log
        )
        welcome = self._begin_rounds(model, stack) if team.is_first else None
        self.leaving.script_end = ScriptEnd(team, run.now if team.is_first else None, stack)
        run.follow()
        run.first_step = run.step
        same_generator, same_samplers, warms_up, scale = team.gather(welcome)[0]
        self._check_newcomer(link if team.is_first else None)
        self._undone.begin(run)
        if run.step and warms_up and not _count_optimizer_steps(optimizers[0]):
            self._rates.fresh.begin(run.step, scale)
        rand = Rand(run.settings.seed).fold("worker", self._number, run.step)
        self.has_new_seeds = bool(same_generator or same_samplers)
        if same_generator:
            draws.reseed_generators(rand)
        if same_samplers:
            draws.reseed_samplers(seeds, rand)
        note = f"step {run.step}: `{identity.name}` has the run's model; {run.settings.describe_training()}"
        if self.has_new_seeds:
            note += "; this worker's random generators were reseeded, so that its batches differ from the others'"
        for line in (note, *protections):
            run.log(line)

    def _check_newcomer(self, link: GrpcLink | None) -> None:
        """Refuse a worker that differs from the first one, unless the run's course explains that."""
        run = self.processes
        own = None
        if link is not None and run.worker is not None:
            own = (link.difference, link.differs_only_in_rates, run.worker.averager.welcome.has_predecessor)
        difference, differs_only_in_rates, self._notices.has_predecessor = run.team.gather(own)[0]
        if not difference:
            return
        # A script that resumes from its checkpoint has the settings that its schedule has set for that step.
        has_resumed = any(each.state for each in self._script.optimizers)
        if run.step and (has_resumed or (differs_only_in_rates and not run.is_over)):
            run.log(f"this worker {difference}; it trains at the run's learning rates")
            return
        remedy = "run the same script on all workers; for a new run, start the server with another --out"
        self._script.findings.require_accepted("different settings", f"this worker {difference}", remedy)

    def _begin_rounds(self, model: dict[str, Tensor], stack: ExitStack) -> tuple[bool, bool, bool, float | None]:
        """Wait for the run's model; return the fields of the welcome that all processes need."""
        run = self.processes
        packer = self._protections.make_packer(run.number, lambda: self.party.weight)
        self._party.holder = self._protections.find_holder(run.number)
        welcome = run.begin_rounds(model, self._describe, packer, stack)
        self._protections.require_whole_account(welcome)
        if not self._protections.has_noise:
            return welcome.same_generator, welcome.same_samplers, welcome.warms_up, welcome.scale
        return False, False, welcome.warms_up, welcome.scale  # no server may choose its seeds

    def _describe(self) -> Mapping[str, Any]:
        """Return what an update tells the server beside the changes."""
        fields = {
            "first_batch": self._first_batch_checksum,
            "samples": self.samples if self.party.own is None else self.party.own.rows,
            "follows_validation": self.processes.has_left and self._party.validator.has_just_pooled,
            "entry_seconds": self._gpu.entry_seconds,
            "lacks_room": self.may_average and self.party.own is None and not self._has_room_for_sharing(),
            "standing": self._party.describe_standing(),
            "ledger": None if self._protections.ledger is None else self._protections.ledger.make_mark(),
        }
        return self._protections.withhold(fields | self._rates.describe(self._party.list_rates()))

    def _follow_news(self, before: State | None, has_reloaded: bool) -> None:
        if has_reloaded:
            for each in self._script.writes:
                each.note_recovery()
            self._rates.fresh.begin(self.processes.step, None)
        self._notices.follow(before, has_reloaded)

    def _ask(self, call: Callable[[PartyWorker], Coroutine[Any, Any, Any]]) -> Any:
        """Run a call that waits for the other parties; see `Run`."""
        run = self.processes
        result = None
        if run.worker is not None:
            run.reports.note_computing()
            result = run.call(call(run.worker))
            run.reports.end_exchange()
        run.follow()
        if run.is_over:
            self._rates.follow_clock()
        return run.team.gather(result)[0]

    def _follow_pace(self) -> None:
        """Share gradients or take local steps from the next step on, as the server says."""
        run = self.processes
        shares = run.state.pace.shares_gradients and not run.is_over
        if shares == run.is_sharing:
            return
        run.is_sharing = shares
        if shares:
            self._party.begin_sharing(self.common.get_trained)
            self._rates.follow_division()
            return
        self._party.end_sharing()
        if not run.is_over:
            self._rates.begin_local_steps()
            if run.state.pace.has_divided:
                run.log(f"step {run.step}: {NOT_DIVIDING}; the server's log says why")
            elif not run.state.pace.skew:
                run.log(f"step {run.step}: {ALIKE}")

    def _ask_to_divide(self) -> None:
        """Ask for one machine's steps before the first update of a script that accumulates."""
        run = self.processes
        script = self._script
        is_open = script.clock.is_used and run.made < FIRST_STEPS and not (run.is_over or run.state.pace.has_divided)
        if not is_open or not run.team.follow_numbers([int(script.division.may_have_pieces)])[0]:
            return
        for number in range(len(script.optimizers)):  # a round may be merged meanwhile, which is no write of the script
            script.check_writes(number)
        lacks_room = not all(run.team.gather(self._has_room_for_sharing()))
        self._may_ask_to_divide = not (lacks_room or self._party.ask_to_divide())
        self._follow_pace()

    def _compare_loaders(self) -> None:
        """Compare the workers' data before the first update, when the script has shown its loader."""
        self._has_loader_to_compare = False
        for number in range(len(self._script.optimizers)):  # see `_ask_to_divide`
            self._script.check_writes(number)
        self.leaving.loops_differ = compare_loaders(self._script, self.processes, self._party)
        self._follow_pace()

    def exchange(self, optimizer: int, is_scaled: bool) -> None:
        """Replace the gradients by the parties' mean, if that is the pace."""
        if self._has_loader_to_compare and not self.is_over:
            self._compare_loaders()
        if self._may_ask_to_divide and not optimizer and not self.processes.is_sharing:
            self._ask_to_divide()
        if not self.processes.is_sharing:
            self._party.keep_gradients(optimizer)
            return
        self._party.exchange(optimizer, is_scaled)
        self._undone.require_all_steps(self.processes)

    def before_update(self, optimizer: int) -> Proposal:
        """Return the run's learning rates, raised as far as the pace wants."""
        run = self.processes
        leaving = self.leaving
        self._protections.require_allowed_update(optimizer)
        if self._has_loader_to_compare and not run.is_over:  # before the rates are chosen, as the run goes on meanwhile
            self.common.require_no_load()
            self._compare_loaders()
        if not leaving.is_in_step and not leaving.is_replayable:  # whose rates follow from the run's step alone
            leaving.is_in_step = True
            leaving.check_step(is_ahead=not run.is_over and self._rates.begin_step())
        if run.is_over:
            self._party.keep_gradients(optimizer)
            return Proposal()
        self.common.require_no_load()
        if not self._party.is_exchanged(optimizer):
            self.exchange(optimizer, is_scaled=False)
        return self._rates.propose(optimizer)

    def after_update(self, optimizer: int) -> None:
        """Undo an update after the run's end."""
        if self.is_over:
            self.common.load()

    def end_step(self, is_late: bool) -> None:
        """Send and merge what is due."""
        run = self.processes
        leaving = self.leaving
        if leaving.is_replayable:
            return
        if not run.made:
            self._look_at_first_step()
        if not run.is_over:
            self.common.require_lasting_writes()
            self._require_constant_untrained()
        run.made += 1
        leaving.is_in_step = False
        leaving.script_end.count_step()
        self._party.end_step()
        if self._untrained is not None:
            self._untrained.end_step()
        if run.is_over:
            self._follow_pace()
            return
        run.team.average_steps(run.parts.list_averaged)
        self._rates.fresh.end_step(self._script.clock.gain)
        if run.worker is not None:
            self._send_changes(run.worker)
        run.follow()
        self._follow_clock()
        self._follow_pace()
        if run.is_preempted and not run.is_over:
            leaving.send_last_steps(has_stepped=True)
            leaving.end_script()

    def _require_constant_untrained(self) -> None:
        """Refuse changes of untrained parameters that the workers can't exchange; look after 1, 2, 4, ... steps."""
        run = self.processes
        if self._untrained is None and run.made.bit_count() == 1 and self._has_own_parameters():
            self._script.findings.require_accepted("own parameters", *_OWN_PARAMETERS)

    def _has_own_parameters(self) -> bool:
        parts = self.processes.parts
        return parts.compute_frozen_checksum() != parts.setup.frozen

    def _send_changes(self, worker: PartyWorker) -> None:
        run = self.processes
        if run.made == 1:
            has_stepped = all(each.state for each in self._script.optimizers)
            self._gpu.take_over(worker.averager, worker.method, has_stepped, print_event)
        self._gpu.end_step()
        run.reports.begin_exchange()
        run.call(worker.after_step(self._is_step_computed))
        run.reports.end_exchange()
        self._notices.tell_weight()

    def _is_step_computed(self) -> bool:
        self.processes.reports.note_computing()
        return self._gpu.is_computed()

    def _look_at_first_step(self) -> None:
        script = self._script
        clock = script.clock
        self._notices.check_place_in_data(clock.is_used or clock.was_read or self._rates.schedules.loaded_steps > 0)
        if not self._protections.hides_data and script.describe_data():
            script.tell_of_repeated_data("if the other workers read the same data")
        # Shared gradients are the same at all parties, whatever their batches are.
        parameters = () if self.processes.is_sharing else script.model.parameters()
        self._first_batch_checksum = script.first_batch.compute_checksum(parameters) % (1 << 52)
        if script.division.is_exact:  # the workers are meant to begin with the same batches
            self._first_batch_checksum = 0

    def follow_clock(self, trials: GainTrials) -> Place:
        """Follow the run's clock."""
        if self._protections.has_noise:
            raise QuorateError(
                "`quorate.split_work` draws other batches than Opacus counts, and lets other workers train on the"
                " same data",
                "give `samples=`, with which each party keeps its own steps; or iterate over the loader of"
                " `make_private` itself",
            )
        if self.party.own is None and self._script.loader is None:
            self.party.log(
                "`split_work` assumes that all workers have the same data; give `samples=` if each has its own"
            )
        self.processes.team.separate_draws(self._draws)
        place = self._rates.begin_clock(trials, self._number)
        self._follow_clock()
        return place

    def _follow_clock(self) -> None:
        clock = self._script.clock
        if clock.is_used and not self.is_over and clock.time == self.processes.settings.steps:
            clock.is_behind = False
            self.leaving.send_last_steps(has_stepped=True)
        self._rates.follow_clock()

    def train(self) -> Iterator[Any]:
        """Make the steps of `audited` until the run ends, and yield the result of each."""
        run = self.processes
        assert run.worker is not None
        while not run.is_over:
            self.leaving.is_replayable = True
            result = self._protections.take_audited_step(run.step, run.worker.averager.common)
            self.leaving.is_replayable = False
            self.end_step(is_late=False)
            self._script.accept_weights(0)
            yield result

    def finish(self) -> None:
        """Send the last steps, and say what the script has missed."""
        run = self.processes
        self.leaving.finish()
        if self._untrained is not None and run.is_over and not run.is_preempted:
            self._untrained.unify(self.common.restored)
        elif self._has_own_parameters():
            run.log("parameters that no optimizer of the loop trains have changed; this worker keeps its own")
        if run.is_over:
            _FINISHED.set(self._get_training())
        self._party.finish()
        self._protections.require_whole_last_change()
        self._draws.close()
