"""The transport over a process group: each optimizer drives a program, and all processes make the same calls."""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from quorate.core._program_traits import get_traits
from quorate.core.errors import QuorateError
from quorate.engines.processes._machine_node import MachineNode
from quorate.engines.processes.node import ProcessNode
from quorate.exchange.exchange import Exchange
from quorate.loops._parties.party import SHARDED, OwnData, Party
from quorate.loops._parties.same_model import compare_ranks
from quorate.loops.group._attendance import Attendance, Meeting
from quorate.loops.group._batch_weights import watch_losses
from quorate.loops.group._catching_up import CatchingUp, describe_passed_steps
from quorate.loops.group._equal_optimizers import equalize_optimizer
from quorate.loops.group._gradient_gain import GradientGain
from quorate.loops.group._loads import LoadAdoption
from quorate.loops.group._machines import describe_machines, find_machines
from quorate.loops.group._outside_state import OPEN_LOOPS, BufferSync
from quorate.loops.group._parties import GroupSharing, GroupSums
from quorate.loops.group._teachers import Teachers
from quorate.loops.group._uneven_inputs import Event, UnevenInputs
from quorate.loops.group._whole_saves import save_whole_files
from quorate.loops.group.loop_checkpoints import LoopCheckpoints
from quorate.loops.group.loop_state import warn
from quorate.loops.group.optimizer_loop import OptimizerLoop, Program, get_program_name
from quorate.loops.group.random_streams import separate_streams
from quorate.loops.group.replicas import Replicas
from quorate.loops.group.replicated_model import ReplicatedModel, assign_statistics, require_disjoint
from quorate.loops.script._boost import RateFactors
from quorate.loops.script._clock import Place
from quorate.loops.script._gain_trials import GainTrials
from quorate.loops.script._hooks import replace_attributes
from quorate.loops.script._watched import WatchedScript
from quorate.loops.script.sharding import get_local, reshard
from quorate.loops.script.wrappers import find_ddp_wrappers, silence_ddp
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training._step_response import StepResponse

_COMPARISONS: WeakKeyDictionary[ProcessNode, Iterator[int]] = WeakKeyDictionary()
"""A counter of step-count comparisons for each node; per node, because an error may leave the processes' counters
unequal.
"""
_AVERAGES_SHARE = 0.03  # of the run's steps that the averages after its passes may cost
_CLOCKS_APART = 32  # steps for which schedules may differ because one process has left out a batch
_END_OF_PASS = "the end of a pass"


def _choose_program(script: WatchedScript, program: Program, everyone: Replicas) -> tuple[Program, bool]:
    """Return a program that is right with the script's optimizers, and whether any worker's would undo merges."""
    traits = get_traits(program)
    if traits.equal_replicas:
        return program, False
    problem = max(everyone.gather_json(script.describe_undone_merges()))
    if not problem or not traits.steps_locally:
        return program, bool(problem)
    warn(
        everyone,
        f"{problem}. In place of `{get_program_name(program) or 'this program'}`, the workers therefore average their"
        ' gradients in every step, which sends more; use "auto", which compresses them as the link needs, or an'
        " optimizer that updates the weights in place, such as AdamW",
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

    reads_gradients = True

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
    ) -> None:
        self._began = time.monotonic()
        self._seed = seed
        self._gains: dict[OptimizerLoop, GradientGain] = {}
        self._trials: GainTrials | None = None
        self._streams = ExitStack()
        require_disjoint(script.model, script.optimizers)
        self._script = script
        self._node = node
        self.model = ReplicatedModel(script.model, script.optimizers, node, script.shown)
        replicas = self.model.replicas
        self.workers: int = replicas.node.size
        program, undoes_merges = _choose_program(script, program, self.model.everyone)
        self.shards = node.size // self.workers
        self.party = Party(own, GroupSums(replicas), max_gain, self.warn, self.log)
        compare_ranks(script.model, script.optimizers, self.party, self.gather)
        if own is not None:
            weights = self._count_parties(program, weights)
        self._machine = None if own is not None else _join_machines(program, self.model)  # each process is a party
        statistics = assign_statistics(script.model, script.optimizers)
        self.loops = [
            OptimizerLoop(
                *(script.model, optimizer, statistics[number], program, exchange, node, replicas.node),
                *(weights, seed + number, self._prepare_exchange, self._machine),
            )
            for number, optimizer in enumerate(script.optimizers)
        ]
        self._traits = get_traits(program)
        for loop, layers in zip(self.loops, script.layers, strict=True):
            loop.training.all_of_loop = [each.training for each in self.loops]
            loop.training.undoes_merges = undoes_merges
            loop.training.layers = layers
            loop.training.outlook = script.clock.outlook
            loop.training.max_gain = max_gain
            loop.training.has_nodes = self.model.is_sharded or self._machine is not None
            loop.training.gather_shards = self.model.gather_shards
            if not self._traits.equal_replicas:
                loop._view_compensation = script.view_compensation
        if self.model.is_sharded and not self._traits.accepts_sharded_model:
            raise QuorateError(
                f"`{self.loops[0].name or 'this program'}` can't train a sharded model",
                'use "auto", "diloco", "local_sgd", "streaming_sgd" or "synchronous_sgd"',
            )
        self.steps_locally = not self._traits.equal_replicas
        self.exchanges_gradients = not self._traits.steps_locally
        self.extrapolates = self._traits.has_outer_state
        self._teachers = Teachers(script.model)
        self._last_step = steps
        self._has_begun = False
        self._is_meeting = False
        self._has_ended_pass = False
        self._averaged_at = 0  # the step of the last average of all
        self._met_at = dict.fromkeys(self.loops, 0)  # the steps when all processes last waited for each other
        self.has_shown_mean = False
        """Whether the script has seen the workers' mean since the last step."""
        self.synchronised_at = time.monotonic()
        self.number = next(_COMPARISONS.setdefault(node, itertools.count()))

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
            self.party.warn_of_program(name, self._script.model, not traits.equal_replicas)
        return [each / self.workers for each in self.gather(self.party.weight)]

    def start(self, stack: ExitStack) -> None:
        """Start the programs from the model of rank 0, and silence DDP."""
        if self._machine is not None:
            self.log(describe_machines(self._machine.machines))
            stack.enter_context(replace_attributes(self._node, _sum_by_machines=self._machine.sum_over_processes))
        watch = watch_losses(self._script, self.party.own, self.loops, stack)
        self._sharing = GroupSharing(self.party, self._script.model, self.loops, watch)
        stack.callback(self._sharing.close)
        if self._traits.chooses_strategy and self._machine is None and not self.model.is_sharded:
            self._sharing.offer()
        self.buffers = BufferSync(self.model.outside, follows_ddp=self._traits.equal_replicas)
        stack.callback(self.buffers.close)
        for loop in self.loops:
            # The programs are closed last: they may be in the next step already, and their messages for that step must
            # still arrive. A rank reaches the last average only when it has received what the others have sent.
            stack.callback(loop.close)
            OPEN_LOOPS.append(loop)
            stack.callback(OPEN_LOOPS.remove, loop)
            if self._traits.resumable_in_loop:  # in other programs, some workers may synchronise without the rest
                loop.after_step.append(partial(self.buffers.after_step, loop))
        self.loops[0].after_step.append(self._note_synchronisation)
        self._uneven = UnevenInputs(self.model, self.loops, self.buffers, self._script.writes)
        stack.callback(self._uneven.close)
        self._cleanup = stack.enter_context(ExitStack())
        for wrapper in find_ddp_wrappers(self.model.module):
            self._disable_ddp_sync(wrapper)
        stack.enter_context(register_module_module_registration_hook(self._notice_new_wrapper))
        self._script.first_batch._on_ddp = self._disable_ddp_sync
        self._loads = LoadAdoption(self._script, self.model, self.loops, self.buffers, self.number)
        self.checkpoints = LoopCheckpoints(self.loops, self.model, self._loads)
        stack.callback(self.checkpoints.close)
        self.checkpoints.start()
        self._loads.watch_start()
        self._catching_up = CatchingUp(self._script, self.model, self.loops, self.buffers, self._loads)
        self._attendance = Attendance(self._node, self.number, self._count_steps, self._catching_up.pass_step)
        stack.enter_context(self._node._share_position(self._attendance.describe_position))
        for number, loop in enumerate(self.loops):
            loop._on_step = partial(self._attendance.note_step, number)

    def _count_steps(self) -> list[int]:
        return [each._begun for each in self.loops]

    def before_update(self, optimizer: int) -> RateFactors:
        """Exchange the gradients, unless the script has read them before."""
        loop = self.loops[optimizer]
        factors = loop._begin_update()
        if (shared := self._sharing.take_factors(optimizer)) is not None:
            return self._complete(optimizer, shared) if self.party.bears_gain else shared
        if loop._gain is not None:
            factors = self._complete(optimizer, factors._replace(gain=loop._gain))
        elif loop in self._gains and loop._has_synchronised and self._script.clock.is_running:
            factors = self._complete(optimizer, self._gains[loop].apply(factors))
        if loop.training.rates.absent and not loop.training.followers:
            # A process that passes steps seems to disagree with the others, but only shortens their mean.
            present = 1 - len(loop.training.rates.absent) / self.workers
            factors = factors._replace(gain=max(1.0, present * factors.gain))
        return factors

    def _complete(self, optimizer: int, factors: RateFactors) -> RateFactors:
        return factors if self._trials is None else self._trials.complete(optimizer, factors)

    def after_update(self, optimizer: int) -> None:
        """Run the optimizer's program until it needs the next gradients."""
        self.loops[optimizer]._end_update()

    def end_step(self, is_late: bool) -> None:
        """Average after the last step, so that the script's last validation and save see the final model."""
        first = self.loops[0]
        steps = self._script.clock.time if self._script.clock.is_used else first.steps
        if self._last_step is not None and not self._script.clock.is_used:
            self._script.clock.outlook.work = max(0, self._last_step - steps)
        if self.steps_locally:
            self._teachers.end_step()
        may_meet = not (is_late or first.training.is_uneven or self._is_meeting)
        if self.steps_locally and steps == self._last_step and may_meet:
            self.synchronize(reason="the last step")

    def finish(self) -> None:
        """Pass the steps that other processes still make, and average the models."""
        self._uneven.finish()
        with self.time_communication():
            warning = self._meet_at_end()
            all_save = self._compare_at_end()
            self._average(is_last=True)
            if self.steps_locally:
                self._teachers.average(self.model.replicas, 1 / self.workers if self.weight is None else self.weight)
        self.checkpoints.finish()
        for loop in self.loops:
            loop.stop()
        self._streams.close()
        if warning:  # only now, since a filter may turn it into an error
            self.warn(warning)
        clock = self._script.clock
        self._script.uses.finish(all_save, clock.get_length() if clock.is_used else self.loops[0].steps)

    def begin_clock(self) -> Place:
        """Give the processes different random numbers, and measure the gain of averaged gradients."""
        self._streams.enter_context(separate_streams(self._node))
        save_whole_files()
        may_average = self._traits.equal_replicas or self._traits.chooses_strategy
        # Different processors may round a trial differently, but all must take equal steps.
        responses = [StepResponse(*each) for each in self.gather(self._script.observe_steps())[0]]
        trials = GainTrials(self._script.optimizers, responses, self.loops[0].training.max_gain)
        self._trials = trials
        self.party.responses = responses
        collectives = self.loops[0].training._collectives  # one for all, or another optimizer's would be the script's
        collectives.is_active = self._traits.chooses_strategy
        collectives.site = frozenset(self.model.site)
        for number, loop in enumerate(self.loops):
            loop.training.response = responses[number]._replace(momentum=trials.find_momentum(number))
            loop.training.rates.patience = sys.maxsize if self.party.has_own_schedules else _CLOCKS_APART
            loop.training.has_same_data = self._script.has_same_data
            loop.training.why_all_lead = self._explain_why_all_lead
            loop.training._collectives = collectives
            if may_average and not responses[number].obstacle:
                self._gains[loop] = GradientGain(loop, self.model.replicas, responses[number])
                loop._after_average = partial(self._measure_gain, loop)
        if not all(each in self._gains or each.training.adapts_rate for each in self.loops):
            self.warn(trials.explain_no_gain())
        else:
            trials.tell_of_added_momentum(self)
            if self._traits.equal_replicas:
                self.log('averaged gradients act like a larger batch, which may end a little worse; "auto" gains more')
        seed = self.gather(torch.initial_seed() % (1 << 32) + self._seed)[0]
        place = Place(self.model.replicas.node.rank, self.workers, seed, shard=self.model.shard)
        return place._replace(get_speeds=lambda: self.loops[0].training.followers)

    def _measure_gain(self, loop: OptimizerLoop) -> None:
        if not loop._has_shared:  # shared gradients have their own measurement
            self._gains[loop].measure()

    def begin_pass(self) -> None:
        """Begin a section of the script."""
        self._attendance.begin_section()

    def expect_uneven_steps(self) -> None:
        """Ask the others to tell of their steps, before this process needs that."""
        self._node._request_positions()

    def end_pass(self, is_regular: bool) -> None:
        """Catch up with the others, and average the models if that is cheap, or if there is no common one."""
        if self.model.is_sharded:
            self._end_sharded_pass()
        if not self._can_pass_steps:
            return
        with self.time_communication():
            self._finish_steps()
            # A stream keeps the link busy, so a wait would cost much after each short pass. A process that has made the
            # most steps needs none: the others learn their number, and the last common model is known to all.
            streams = self._has_ended_pass and all(map(self._has_only_local_steps, self.loops))
            waits = not (streams and is_regular) or self._is_average_due() or self._node._are_positions_requested
            self._has_ended_pass = True
            meeting = self._attend(partial(self._attendance.meet, _END_OF_PASS, waits=waits))
            if meeting.is_complete and self._is_average_due():
                self._give_all_one_model(is_last=False)

    def _end_sharded_pass(self) -> None:
        """Average if that is cheap; all processes have made the same steps, as FSDP2 needs."""
        with self.time_communication():
            self._finish_steps()
        if self.model.gather_shards(self._is_average_due())[0]:
            self.synchronize(reason=_END_OF_PASS)

    def leave_pass(self) -> None:
        """Let the others know that this process does not come to the end of the pass."""
        self._attendance.skip_place()

    def _has_only_local_steps(self, loop: OptimizerLoop) -> bool:
        """Return whether there is a common model, and no process can have missed an update of averaged gradients."""
        return loop._find_common_model() is not None and loop._last_averaged_step <= self._met_at[loop]

    def _is_average_due(self) -> bool:
        """Return whether to average after a pass; processes that have passed the same steps agree on that."""
        if not self.steps_locally or all(each.is_averaged for each in self.loops):
            return False
        if any(each._find_common_model() is None and self._may_differ(each) for each in self.loops):
            return True
        costs = [each.training.average_cost for each in self.loops if each.training.average is not None]
        steps = self.loops[0]._begun - self._averaged_at
        return any(costs) and sum(costs) <= _AVERAGES_SHARE * steps

    def _may_differ(self, loop: OptimizerLoop) -> bool:
        return not (self._traits.resumable_in_loop and loop._has_synchronised)

    @contextmanager
    def show_between_passes(self, is_together: bool) -> Iterator[None]:
        """Show the last common model, unless all have the same one."""
        loops = [each for each in self.loops if each._find_common_model() is not None]
        if not loops:
            yield
            return
        reshard(self.model.module)
        values = []
        for loop in loops:
            if not loop.is_averaged:
                values += loop.find_common_values(self._loads.find_changed(loop) or ())
        with self._script.shown.show_values(values), self.checkpoints.save_common():
            yield

    def count_lag(self) -> int:
        """Return a stream's cycle, or else the steps since the last synchronisation."""
        return max(max(each.training.cycle, each._begun - each._last_synchronised_step) for each in self.loops)

    def _explain_why_all_lead(self) -> str:
        if len(self.loops) > 1:
            return "the loop has several optimizers"
        if self.loops[0].training.has_nodes:
            return "some nodes have several processes; with `federation=`, nobody waits"
        if self.loops[0].training.weights is not None or self._uneven.is_joining:
            return "the loop has `weights`, `split_batches` or `join()`"
        if self.buffers.are_changing:
            return "the model changes buffers that all must share"
        return ""

    def count_collectives(self) -> int | None:
        """Count only while `auto` streams, since averaged gradients leave during the script's backward pass."""
        training = self.loops[0].training
        return training._collectives.count() if training.streams else None

    def note_obstacle(self, text: str) -> None:
        """Pass it on to the program."""
        self.loops[0].training.why_all_step = text

    def is_behind(self) -> bool:
        """Ask the program."""
        training = self.loops[0].training
        return self._node.rank in training.followers and training.is_behind()

    def sit_out(self) -> None:
        """Pass the step as one whose update the script has left out."""
        (loop,) = self.loops
        loop.training.sits_out = True
        with self.time_communication():
            loop.exchange_nothing(is_scaled=False)
            loop.finish_step()
        loop.training.sits_out = False

    def gather(self, value: Any) -> list[Any]:
        """Return a JSON value of each rank."""
        return self.model.everyone.gather_json(value)

    def gather_replicas(self, value: Any) -> list[Any]:
        """Return a JSON value of each rank that has the same shard."""
        return self.model.replicas.gather_json(value)

    def get_step(self) -> int:
        """Return the steps of the optimizer that has made the most, with those before a checkpoint."""
        return self._script.clock.outlook.earlier_steps + max(each.steps for each in self.loops)

    def now(self) -> float:
        """Return the seconds since the loop has begun."""
        return time.monotonic() - self._began

    def read_own_seconds(self) -> float:
        """Return the time outside the programs."""
        spent = sum(each.training.program_seconds for each in self.loops)  # first, since this waits for a GPU
        return self.now() - spent

    def log(self, text: str) -> None:
        """Print a line on rank 0."""
        if self._node.rank == 0:
            print(text, file=sys.stderr, flush=True)

    def get_trained(self, optimizer: int) -> Mapping[str, Tensor]:
        """Return the parameters that are trainable, or have been."""
        return self.loops[optimizer].trained

    def has_own_model(self) -> bool:
        """Return whether the parameters of any optimizer may differ from the other workers'."""
        return any(each.has_own_model() for each in self.loops)

    @contextmanager
    def show_common(self) -> Iterator[None]:
        """Load the programs' last average; a checkpoint then holds only what all processes have in common."""
        reshard(self.model.module)
        values = []
        for loop in self.loops:
            values += loop.find_common_values(self._loads.find_changed(loop) or ())
        with self._script.shown.show_values(values), self.checkpoints.save_common():
            yield

    def warn(self, text: str) -> None:
        """Warn on rank 0."""
        warn(self.model.everyone, text)

    @property
    def weight(self) -> float | None:
        """This worker's weight in averages; None for equal weights."""
        if followers := self.loops[0].training.followers:  # whose models are older
            return (self._node.rank not in followers) / (self.workers - len(followers))
        weights = self.loops[0].training.weights
        return None if weights is None else weights[self.model.replicas.node.rank]

    def time_communication(self) -> AbstractContextManager[None]:
        """Return a context whose time the first optimizer's program counts as communication."""
        return self.loops[0].training.time_program()

    def synchronize(self, is_last: bool = False, reason: str = "`loop.synchronize()`") -> bool:
        """Give all workers the same model, and return True, if all call this.

        Args:
            is_last: Whether no step follows, so that the loop ends with that model.
        """
        with self._script.between_passes.suspend(), self.time_communication():
            all_call = self.meet(reason)
            if all_call:
                self._give_all_one_model(is_last)
        return all_call

    def _give_all_one_model(self, is_last: bool) -> None:
        self._average(is_last)
        self._averaged_at = self.loops[0]._begun
        for loop in self.loops:
            loop.copy_from_model(statistics=True)
            self._loads.protect_writes(loop)
        if not is_last:
            self._script.uses.report(may_resume=self._traits.resumable_in_loop)

    def _note_synchronisation(self, has_synchronised: bool) -> None:
        if has_synchronised:
            self.synchronised_at = time.monotonic()

    def _prepare_exchange(self, loop: OptimizerLoop) -> None:
        """Begin a step when its gradients are first read, which may be before `optimizer.step()`."""
        self._script.require_possible_step()
        self._script.uses.report(may_resume=self._traits.resumable_in_loop)
        self.has_shown_mean = False
        self.buffers.catch_up()
        if not self._uneven.is_joining and not loop.training.followers:
            absent = loop.training.rates.absent
            self.buffers.source = next((each for each in range(self.workers) if each not in absent), 0)
        self.checkpoints.drop_pending()
        if not self._has_begun:
            self._has_begun = True
            clock = self._script.clock
            if clock.was_loaded:  # a checkpoint without the program's state starts the program's count again
                clock.outlook.earlier_steps = max(0, clock.updates - loop.steps)
            self._script.first_batch.compare(loop.trained.values(), self.model.everyone, self._script.same_batch_remedy)
            data = self.gather(self._script.describe_data())
            if len(data) > 1 and any(data[0]) and all(each == data[0] for each in data):
                self._script.tell_of_repeated_data(f"since all {len(data)} workers read the same data")
            self._loads.begin_training()
            if self._traits.equal_replicas or loop.training.undoes_merges:
                # A constructor may have copied the weights before they became those of rank 0.
                for layers in self._script.layers:
                    equalize_optimizer(layers, self.model.replicas, averages=False)
        self._loads.begin_step(loop)
        if loop in self._gains and not loop.training.streams:
            self._gains[loop].sample()

    def _average(self, is_last: bool) -> None:
        """Give all workers the same model. The last one is not compressed if the script has validated or saved it."""
        is_shown = self._script.shown.is_active
        for number, loop in enumerate(self.loops):
            if not is_shown:
                self._script.check_writes(number, is_last=True)
            self._loads.adopt(loop, warns=False)
            is_exact = is_last and self.has_shown_mean and loop.training.average_is_mean
            if not is_shown and not is_exact:
                self._average_by_program(number)
        self.model.average(self.weight)
        self.model.outside.unify()
        if not is_shown:
            for loop in self.loops:
                loop.is_averaged = True

    def _average_by_program(self, number: int) -> None:
        """Average with the program's codec, except for parameters whose values the script sets, such as fixed rows."""
        loop = self.loops[number]
        exact: dict[Tensor, Tensor] = {}
        if loop.training.average is not None and loop.training.average_is_mean:
            # Only the program can shorten stretched steps, and the script has been warned of those.
            written = self._script.writes[number].written if loop.training.stretch == 1 else ()
            for names in self.model.everyone.gather_json(sorted(written)):
                new = [loop.trained[name] for name in names if loop.trained[name] not in exact]
                exact |= {each: get_local(each).to("cpu", copy=True) for each in new}
        loop.average_by_program()
        for parameter, own in exact.items():
            get_local(parameter).copy_(own)

    @property
    def _can_pass_steps(self) -> bool:
        """Whether this loop knows all calls of a step, so that a process can make them without its script."""
        has_others = any(each._process is self._node and each not in self.loops for each in OPEN_LOOPS)
        return not (self.model.is_sharded or self._uneven.is_joining or has_others)

    def _finish_steps(self) -> None:
        for loop in self.loops:
            loop.finish_step()
        self._uneven.announce(Event.AVERAGE)
        self.buffers.catch_up()

    def _attend(self, meet: Callable[[Mapping[str, Any]], Meeting]) -> Meeting:
        """Run a meeting, after which this process has the clock of the one that is furthest."""
        clock = self._script.clock
        time_before = clock.time
        self._is_meeting = True
        meeting = meet({"time": clock.time, "credit": clock.credit, "passed": self._attendance.passed})
        self._is_meeting = False
        self._catching_up.finish(meeting)
        if len(meeting.arrivals) > 1:
            furthest = max((each.notes["time"], each.notes["credit"]) for each in meeting.arrivals.values())
            clock.missed += furthest[0] - time_before
            clock.time, clock.credit = furthest
        if meeting.is_complete:
            self._met_at = {each: each._begun for each in self.loops}
            self.buffers.expect_forward()
        return meeting

    def meet(self, what: str) -> bool:
        """Finish the current step, and return whether all processes make a call, after this one has caught up.

        Raises:
            QuorateError: If the others train on instead.
        """
        self._finish_steps()
        self.loops[0].training._collectives.add()
        if not self._can_pass_steps:
            self._require_equal_steps(what)
            return True
        # Data may be uneven. But a process that passes more steps than it has made waits in a call of its own.
        patience = sum(each._begun - steps for each, steps in self._met_at.items())
        meeting = self._attend(partial(self._attendance.meet, what, patience=patience))
        if meeting.has_given_up:
            raise QuorateError(
                f"all processes must call {what}, but only rank {self._node.rank} has, while the others train on",
                "call it outside `if rank == 0:`",
            )
        return meeting.is_complete

    def _meet_at_end(self) -> str:
        """Wait until all have left the loop; return a warning if they have done so at different steps."""
        self._finish_steps()
        if not self._can_pass_steps:
            self._require_equal_steps("")
            return ""
        meeting = self._attend(self._attendance.meet_at_end)
        passed = [each.notes["passed"] for _, each in sorted(meeting.arrivals.items())]
        note, warning = describe_passed_steps(meeting, passed)
        if note:
            self.log(note)
        return warning

    def _require_equal_steps(self, what: str) -> None:
        """Raise unless all workers have made equally many steps; `what` names the caller."""
        self.buffers.expect_forward()
        own = sum(loop.steps for loop in self.loops)
        number = next(_COMPARISONS.setdefault(self._node, itertools.count()))
        steps = self._node.compare_with_peers(f"{what or 'the end of the loop'} ({number})", own)
        if len(set(steps.values())) > 1:
            counts = ", ".join(
                f"rank {rank} made {'more' if count is None else count}" for rank, count in sorted(steps.items())
            )
            if what:
                raise QuorateError(
                    f"all processes must call {what} after the same number of steps, but {counts}",
                    "call it outside `if rank == 0:`, and give all processes the same number of batches",
                )
            raise QuorateError(
                "with a sharded model or with several `quorate.distributed` at once, all workers must make the same"
                f" number of steps, but {counts}",
                "give all the same number of batches, e.g. by `itertools.islice(loader, n)`; skip none on one rank",
            )

    def _compare_at_end(self) -> bool:
        """Compare the rates that no round has compared, and return whether all processes have saved checkpoints."""
        for loop in self.loops:
            if not loop.traits.resumable_in_loop:
                loop.compare_rates()
        if self._traits.equal_replicas:
            return False
        return all(each for (each,) in self.model.everyone.gather_numbers([self._script.uses.saves_checkpoints]))

    def _disable_ddp_sync(self, wrapper: DistributedDataParallel) -> None:
        """Keep a `DistributedDataParallel` wrapper from communicating until the loop ends."""
        if wrapper not in self._uneven.wrappers:
            self._cleanup.enter_context(silence_ddp(wrapper, self._before_ddp_forward))
            self._uneven.add_wrapper(wrapper)
            self._read_ddp_options(wrapper)

    def _notice_new_wrapper(self, parent: nn.Module, _: str, child: nn.Module | None) -> None:
        """Silence a `DistributedDataParallel` that is being constructed around the model or a part of it."""
        if isinstance(parent, DistributedDataParallel) and child is not None:
            own = {id(each) for each in self.model.module.parameters()}
            if any(id(each) in own for each in child.parameters()):
                self._disable_ddp_sync(parent)

    def _read_ddp_options(self, wrapper: DistributedDataParallel) -> None:
        """Leave buffers local if the program stands for DDP, and the wrapper would not broadcast them."""
        local = self.model.outside.with_local_buffers
        broadcasts = getattr(wrapper, "forward_sync_buffers", getattr(wrapper, "broadcast_buffers", True))
        if not broadcasts and self._traits.equal_replicas and wrapper not in local:
            local.update(wrapper.modules())

    def _before_ddp_forward(self, wrapper: DistributedDataParallel) -> None:
        self._read_ddp_options(wrapper)
        self._uneven.before_forward(wrapper)
        self.buffers.before_ddp_forward(wrapper)
