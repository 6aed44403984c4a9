"""The transport over a process group: each optimizer drives a program, and all processes make the same calls."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import chain

import torch
from torch.optim import Optimizer

from quorate.core.errors import QuorateError
from quorate.core.prng import Rand
from quorate.core.program_traits import get_traits
from quorate.core.warning_kinds import Expense, SpeedLimit
from quorate.engines.processes.machine_node import MachineNode
from quorate.engines.processes.node import ProcessNode
from quorate.exchange.exchange import Exchange
from quorate.loops.group.common_model import GroupModel
from quorate.loops.group.ddp_wrappers import SilentWrappers
from quorate.loops.group.equal_optimizers import EqualOptimizers
from quorate.loops.group.loads import LoadAdoption
from quorate.loops.group.loop_checkpoints import LoopCheckpoints
from quorate.loops.group.loop_state import warn
from quorate.loops.group.machine_workers import MachineRates
from quorate.loops.group.optimizer_loop import OptimizerLoop, Program, get_program_name
from quorate.loops.group.outside_state import OPEN_LOOPS, BufferSync
from quorate.loops.group.parties import GroupSums
from quorate.loops.group.processes import GroupProcesses
from quorate.loops.group.program_adapter import LoopTraining
from quorate.loops.group.rendezvous import Rendezvous, draw_number
from quorate.loops.group.replicated_model import ReplicatedModel, assign_statistics, require_disjoint
from quorate.loops.group.teachers import Teachers
from quorate.loops.group.uneven_inputs import UnevenInputs
from quorate.loops.group.whole_saves import save_whole_files
from quorate.loops.node.machines import describe_machines, find_machines
from quorate.loops.node.random_streams import seed_streams, separate_streams
from quorate.loops.parties.party import SHARDED, OwnData, Party
from quorate.loops.parties.same_model import compare_ranks
from quorate.loops.script.clock import Place
from quorate.loops.script.hooks import replace_attributes
from quorate.loops.step.boost import RateFactors
from quorate.loops.step.gradients import Gradients
from quorate.loops.step.transport import Proposal
from quorate.loops.step.trials import GainTrials
from quorate.loops.step.watched import WatchedScript
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.division import Pieces
from quorate.training.optimizer_collectives import communicates

_CLOCKS_APART = 32  # steps for which schedules may differ because one process has left out a batch


def _name_communicating(optimizers: Iterable[Optimizer], model: ReplicatedModel) -> str:
    """Return the name of an optimizer that communicates with other workers, or ""; all processes must call this."""
    names = [type(each).__name__ for each in optimizers if communicates(each, model.site)]
    return str(max(model.everyone.gather_json(max(names, default=""))))


def _choose_program(script: WatchedScript, program: Program, model: ReplicatedModel) -> tuple[Program, bool]:
    """Return a program that is right with the script's optimizers, and whether any worker's would undo merges."""
    traits = get_traits(program)
    if traits.equal_replicas:
        return program, False
    if name := _name_communicating(chain(*script.layers), model):
        raise QuorateError(
            f"the optimizer `{name}` communicates with the other workers in its step, so all must give it the same"
            f" gradients, but with `{get_program_name(program) or 'this program'}` each may have its own",
            'use the form of this optimizer for a single device, or the program "synchronous_sgd"',
        )
    everyone = model.everyone
    problem = max(everyone.gather_json(script.describe_undone_merges()))
    if not problem or not traits.steps_locally:
        return program, bool(problem)
    warn(
        everyone,
        Expense(
            f"{problem}. In place of `{get_program_name(program) or 'this program'}`, the workers therefore average"
            ' their gradients in every step, which sends more; use "auto", which compresses them as the link needs, or'
            " an optimizer that updates the weights in place, such as AdamW"
        ),
    )
    return synchronous_sgd, True


def _join_machines(program: Program, model: ReplicatedModel) -> MachineNode | None:
    """Return the node of the machines, if there are several, and if any has more than one copy of the model."""
    if not get_traits(program).joins_processes or model.is_sharded:
        return None
    machines = find_machines(model.everyone)
    return MachineNode(model.everyone.node, machines) if 1 < len(machines) < model.everyone.node.size else None


class GroupTransport:
    """See `Transport` for its methods, and `DistributedLoop` for its arguments."""

    has_server = False
    is_over = False
    reads_gradients = True
    common: GroupModel
    passes: Rendezvous

    def __init__(
        self,
        script: WatchedScript,
        program: Program,
        node: ProcessNode,
        exchange: Exchange,
        weights: Sequence[float] | None,
        seed: int,
        steps: int | None,
        max_gain: float | None = None,
        own: OwnData | None = None,
        bits: int = 0,
    ) -> None:
        require_disjoint(script.model, script.optimizers)
        self._script = script
        self._seed = seed
        self._last_step = steps
        self.model = ReplicatedModel(script.model, script.optimizers, node, script.shown)
        self.loops: list[OptimizerLoop] = []
        self.processes = GroupProcesses(script, self.model, self.loops)
        program, undoes_merges = _choose_program(script, program, self.model)
        self.party = Party(own, GroupSums(self.model.replicas), max_gain, self.processes.warn, self.processes.log)
        compare_ranks(script.model, script.optimizers, self.party, self.processes.gather, script.findings)
        if own is not None:
            weights = self._count_parties(program, weights)
        self._machine = None if own is not None else _join_machines(program, self.model)  # each process is a party
        self._traits = get_traits(program)
        if self.model.is_sharded and not self._traits.accepts_sharded_model:
            raise QuorateError(
                f"`{get_program_name(program) or 'this program'}` can't train a sharded model",
                'use "auto", "diloco", "local_sgd", "streaming_sgd" or "synchronous_sgd"',
            )
        self._make_loops = partial(self._bind_program, program, exchange, weights, undoes_merges, bits)
        self.steps_locally = not self._traits.equal_replicas
        self.exchanges_gradients = not self._traits.steps_locally
        self.extrapolates = self._traits.has_outer_state
        self.may_average = self._traits.equal_replicas or self._traits.chooses_strategy
        self._teachers = Teachers(script.model) if self.steps_locally else None
        self._streams = ExitStack()
        self._has_begun = False
        self.synchronised_at = time.monotonic()
        self.number = draw_number(node)

    @property
    def measures_gain(self) -> bool:
        """Whether all programs do."""
        return all(each.training.factors.adapts_rate for each in self.loops)

    @property
    def weight(self) -> float | None:
        """See `GradientMean`, also for the next two methods."""
        return self.common.weight

    def keep_gradients(self, are_kept: bool) -> None:
        """Pass it on."""
        for loop in self.loops:
            loop.keep_gradients(are_kept)

    def follow_model(self) -> None:
        """Show the programs the present model."""
        for loop in self.loops:
            loop.copy_from_model(statistics=True)

    def _count_parties(self, program: Program, weights: Sequence[float] | None) -> Sequence[float]:
        """Return the weights of workers that have their own data."""
        if self.model.is_sharded:
            raise QuorateError(*SHARDED)
        if weights is not None:
            raise QuorateError("`samples` decides the workers' weights", "leave out `weights`")
        self.party.count_rows()
        traits = get_traits(program)
        if not traits.chooses_strategy:
            name = get_program_name(program) or "this program"
            self.party.check_program(name, self._script.model, not traits.equal_replicas)
        return [each / self.processes.workers for each in self.processes.gather(self.party.weight)]

    def _bind_program(
        self,
        program: Program,
        exchange: Exchange,
        weights: Sequence[float] | None,
        undoes_merges: bool,
        bits: int,
        gradients: Gradients,
    ) -> None:
        """Give each optimizer its program."""
        script = self._script
        model = self.model
        machine = self._machine
        trainings: list[LoopTraining] = []
        for number, statistics in enumerate(assign_statistics(script.model, script.optimizers)):
            optimizer = script.optimizers[number]
            training = LoopTraining(optimizer, weights, Rand(self._seed + number), script.findings)
            trainings.append(training)
            training.all_of_loop = trainings
            training.is_reporting = model.everyone.node.rank == 0
            training.undoes_merges = undoes_merges
            training.optimizers = EqualOptimizers(script.layers[number])
            training.outlook = script.clock.outlook
            training.max_gain = self.party.max_gain
            training.data.division = script.division
            training.data.decides_division = not number
            training.data.bits = bits
            training.nodes.has_nodes = model.is_sharded or machine is not None
            training.nodes.gather_shards = model.gather_shards
            training.data.can_share_gradients = self._traits.chooses_strategy and not training.nodes.has_nodes
            training.data.shares_gradients = training.data.can_share_gradients and self.party.own is not None
            if machine is not None:
                training.rates = MachineRates(optimizer, script.findings, machine)
                training.nodes.processes = tuple(map(len, machine.machines))
            arguments = (statistics, program, exchange, training, model.everyone, model.replicas, machine)
            self.loops.append(OptimizerLoop(script, number, gradients, *arguments))

    def start(self, gradients: Gradients, stack: ExitStack) -> None:
        """Start the programs from the model of rank 0, and silence DDP."""
        script = self._script
        model = self.model
        loops = self.loops
        node = model.everyone.node
        self._make_loops(gradients)
        if self._machine is not None:
            self.processes.log(describe_machines(self._machine.machines))
            stack.enter_context(replace_attributes(node, _sum_by_machines=self._machine.sum_over_processes))
        self.party.is_behind = lambda: loops[0].training.rates.is_absent
        if self.may_average:
            gradients.sharing.watch_losses(self._joins_batches, stack)
        if loops[0].training.data.shares_gradients:
            gradients.sharing.correct_norms()
        self.buffers = BufferSync(model.outside, script.findings, follows_ddp=self._traits.equal_replicas)
        stack.callback(self.buffers.close)
        for number, loop in enumerate(loops):
            # The programs are closed last: they may be in the next step already, and their messages for that step must
            # still arrive. A rank reaches the last average only when it has received what the others have sent.
            stack.callback(loop.close)
            OPEN_LOOPS.append(loop)
            stack.callback(OPEN_LOOPS.remove, loop)
            loop.events.before_exchange = partial(self._prepare_exchange, number)
            if self._traits.resumable_in_loop:  # in other programs, some workers may synchronise without the rest
                loop.events.after_step.append(partial(self.buffers.after_step, loop))
        loops[0].events.after_step.append(self._note_synchronisation)
        self._uneven = UnevenInputs(model, loops, self.buffers, script.writes)
        stack.callback(self._uneven.close)
        SilentWrappers(script, model, self.buffers, self._uneven, self._traits.equal_replicas, stack)
        self._loads = LoadAdoption(script, model, loops, self.buffers, self.number)
        self.checkpoints = LoopCheckpoints(loops, model, script.clock, self._loads)
        self.common = GroupModel(script, model, loops, self._loads, self.checkpoints)
        stack.callback(self.checkpoints.close)
        self.checkpoints.start()
        script.clock.adopt(self.processes.gather(script.clock.describe_loaded()))
        self._loads.watch_start()
        self.passes = Rendezvous(
            script, model, loops, self.common, self.buffers, self._uneven, self._loads, self.number
        )
        stack.enter_context(node._share_position(self.passes.attendance.describe_position))

    def _joins_batches(self) -> bool:
        return self._traits.equal_replicas or all(each.training.data.shares_gradients for each in self.loops)

    def exchange(self, optimizer: int, is_scaled: bool) -> None:
        """Run the optimizer's program until it needs an update."""
        self.loops[optimizer].note_read(is_scaled)

    def before_update(self, optimizer: int) -> Proposal:
        """Return the factors that the program has set."""
        loop = self.loops[optimizer]
        loop.begin_update()
        training = loop.training
        record = loop.record
        rates = training.rates.choose()
        if record.has_shared:
            return Proposal()
        factors = RateFactors(training.factors.boost, training.factors.stretch, rates, record.gain or 1.0)
        absent = () if training.laggards.followers else training.rates.absent
        present = 1 - len(absent) / self.processes.workers
        return Proposal(factors, record.gain is not None, is_averaged=record.has_synchronised, present=present)

    def after_update(self, optimizer: int) -> None:
        """Run the optimizer's program until it needs the next gradients."""
        self.loops[optimizer].end_update()

    def follow_clock(self, trials: GainTrials) -> Place:
        """Give the processes different random numbers, and tell the programs what the trials have shown."""
        model = self.model
        self._streams.enter_context(separate_streams(model.everyone.node))
        save_whole_files()
        self._prepare_division()
        first = self.loops[0].training
        first.collectives.is_active = True
        self.buffers.hide_calls = first.collectives.ignore
        first.collectives.site = frozenset(model.site)
        for number, loop in enumerate(self.loops):
            training = loop.training
            training.response = trials.responses[number]._replace(momentum=trials.find_momentum(number))
            training.rates.patience = sys.maxsize if self.party.has_own_schedules else _CLOCKS_APART
            training.data.has_same_data = self._script.has_same_data
            training.laggards.why_all_lead = self._explain_why_all_lead
            training.collectives = first.collectives  # one for all, or another optimizer's would be the script's
        self._seed = self.processes.gather(torch.initial_seed() % (1 << 32) + self._seed)[0]
        place = Place(model.replicas.node.rank, self.processes.workers, self._seed, shard=model.shard)
        return place._replace(get_speeds=lambda: first.laggards.followers)

    def _prepare_division(self) -> None:
        division = self._script.division
        workers = self.processes.workers
        if self._machine is not None:
            division.node_size = workers / len(self._machine.machines)
        if division.is_given:
            division.pieces = Pieces(workers, joined=division.node_size, micro_batches=workers)
        if not self._traits.chooses_strategy:
            division.is_exact = division.is_allowed and self._traits.equal_replicas
            division.parts = workers if division.is_allowed else 1  # within the limits of `pieces`

    def end_step(self, is_late: bool) -> None:
        """Average after the last step, so that the script's last validation and save see the final model."""
        first = self.loops[0]
        steps = self._script.clock.read(first.steps)
        if self._last_step is not None and not self._script.clock.is_used:
            self._script.clock.outlook.work = max(0, self._last_step - steps)
        if self._script.division.is_alone != self._script.division.gains_nothing:
            self._change_division()
        if self._teachers is not None:
            self._teachers.end_step()
        may_meet = not (is_late or first.training.is_uneven or self.passes.is_meeting)
        if self.steps_locally and steps == self._last_step and may_meet:
            self.passes.synchronize(reason="the last step")

    def _change_division(self) -> None:
        """Begin or end the steps that each worker makes alone.

        With the same batches and random numbers, the workers keep the same model, which then need not be sent.
        """
        division = self._script.division
        division.is_alone = division.gains_nothing
        division.seat = None
        number = self.model.replicas.node.rank
        if division.is_alone:
            machine = self._machine
            division.seat = (0, 1) if machine is None else (machine.inside.rank, machine.inside.size)
            number = division.seat[0]
        rand = Rand(self._seed).fold("division", self.loops[0].steps, number, self.model.shard)
        seed_streams(rand.seed % (1 << 32), self.model.everyone.node.device)

    def finish(self) -> None:
        """Pass the steps that other processes still make, and average the models."""
        self._uneven.finish()
        with self.passes.time_communication():
            self.passes.meet_at_end()
            all_save = self._compare_at_end()
            self.common.average(is_last=True)
            if self._teachers is not None:
                self._teachers.average(
                    self.model.replicas, 1 / self.processes.workers if self.weight is None else self.weight
                )
        self.checkpoints.finish()
        for loop in self.loops:
            loop.stop()
        self._streams.close()
        clock = self._script.clock
        self._script.uses.finish(all_save, clock.time if clock.is_used else self.loops[0].steps)

    def _explain_why_all_lead(self) -> str:
        if len(self.loops) > 1:
            return "the loop has several optimizers"
        if self.loops[0].training.nodes.has_nodes:
            return "some nodes have several processes; with `federation=`, nobody waits"
        if self.loops[0].training.weights is not None or self._uneven.is_joining:
            return "the loop has `weights`, `split_batches` or `join()`"
        if self.buffers.are_changing:
            return "the model changes buffers that all must share"
        return ""

    def _note_synchronisation(self, has_synchronised: bool) -> None:
        if has_synchronised:
            self.synchronised_at = time.monotonic()

    def _prepare_exchange(self, number: int) -> None:
        """Begin a step when its gradients are first read, which may be before `optimizer.step()`."""
        loop = self.loops[number]
        self.passes.attendance.note_step(number)
        self._script.require_possible_step()
        self._script.uses.require_common(may_resume=self._traits.resumable_in_loop)
        self.common.has_shown_mean = False
        self.buffers.catch_up()
        if not self._uneven.is_joining and not loop.training.laggards.followers:
            absent = loop.training.rates.absent
            self.buffers.source = next((each for each in range(self.processes.workers) if each not in absent), 0)
        self.checkpoints.drop_pending()
        self.checkpoints.require_whole_saves()
        if not self._has_begun:
            self._has_begun = True
            self.checkpoints.begin_training()
            clock = self._script.clock
            if clock.was_loaded:  # a checkpoint without the program's state starts the program's count again
                clock.outlook.earlier_steps = max(0, clock.updates - loop.steps)
            self._compare_first_batches(loop)
            data = self.processes.gather(self._script.describe_data())
            if len(data) > 1 and any(data[0]) and all(each == data[0] for each in data):
                self._script.tell_of_repeated_data(f"since all {len(data)} workers read the same data")
            self._loads.begin_training()
            if self._traits.equal_replicas or loop.training.undoes_merges:
                self._equalize_optimizers()
        self._loads.begin_step(loop)

    def _compare_first_batches(self, loop: OptimizerLoop) -> None:
        """Equal batches give the result of one process, unless a clock counts them as the work of several."""
        script = self._script
        are_equal = script.first_batch.is_same_on_all(loop.trained.values(), self.model.everyone)
        remedy = script.same_batch_remedy
        if not are_equal or not remedy or script.findings.is_accepted("same batches"):
            return
        problem = f"all {self.model.everyone.node.size} processes have computed the same first batch"
        if script.clock.is_used:
            problem += ", so the run would train on fewer samples than one machine"
            script.findings.require_accepted("same batches", problem, remedy)
        self.processes.warn(SpeedLimit(f"{problem}, so they duplicate each other's work; {remedy}"))

    def _equalize_optimizers(self) -> None:
        """Give all workers one state, since a constructor may have copied weights before they became rank 0's."""
        for loop, layers in zip(self.loops, self._script.layers, strict=True):
            # One that communicates may keep a different part of its state on each rank.
            if not _name_communicating([each for each in layers if each.state], self.model):
                loop.training.optimizers.equalize(self.model.replicas, averages=False)

    def _compare_at_end(self) -> bool:
        """Compare the rates that no round has compared, and return whether all processes have saved checkpoints."""
        for loop in self.loops:
            if not loop.traits.resumable_in_loop:
                loop.equal.compare_rates()
        if self._traits.equal_replicas:
            return False
        return all(each for (each,) in self.model.everyone.gather_numbers([self._script.uses.saves_checkpoints]))
