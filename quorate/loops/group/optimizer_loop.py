"""Runs a program on the parameters of one optimizer; `optimizer.step()` advances it.

Where the program computes a gradient, it gets the one of the loop's `backward()`. Where it updates the parameters, the
loop's own optimizer does. The model keeps its tensors: a program that works in place gets views of them, and
any other one gets flat copies.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial, reduce
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.flat_views import FlatView, materialize
from quorate.core.layout import Layout
from quorate.core.prng import StepContext
from quorate.core.program_traits import get_traits
from quorate.core.torch_internals import count_writes, unscales_in_step
from quorate.core.trees import Tree
from quorate.engines.processes.coroutines import drive
from quorate.engines.processes.machine_node import MachineNode
from quorate.exchange.exchange import Exchange, Weights
from quorate.exchange.named_buckets import bucket_layout
from quorate.loops.group.coded_exchange import CodedExchange
from quorate.loops.group.equal_replicas import EqualReplicas
from quorate.loops.group.gradient_exchange import GradientExchange
from quorate.loops.group.machine_workers import MachineGradients, MachineTraining
from quorate.loops.group.program_adapter import UNLIMITED, LoopNode, LoopRequest, LoopTraining, ProgramState
from quorate.loops.node.machines import find_share_within
from quorate.loops.node.replicas import Replicas
from quorate.loops.node.team import Team
from quorate.loops.parties.party import ALIKE, describe_sharing
from quorate.loops.script.model_views import ParametersView
from quorate.loops.script.rate_changes import find_rate_changes
from quorate.loops.script.sharding import get_local
from quorate.loops.script.wrappers import _name_parameters
from quorate.loops.step.gradients import Gradients
from quorate.loops.step.gradients_view import GradientsView, Marks
from quorate.loops.step.watched import WatchedScript
from quorate.training.sync_periods import stateful

Program = Callable[..., Coroutine[Any, Any, Tensor]]


def get_program_name(program: Program) -> str:
    """Return the name that a program has in recipes; "" for a user's own."""
    while isinstance(program, partial):
        program = program.func
    package, _, name = getattr(program, "__module__", "").rpartition(".")
    return name if package == "quorate.programs" else ""


def _works_in_place(program: Program) -> bool:
    """Return whether a program gets views of the model. An adaptive period compares whole copies of it."""
    period = getattr(program, "keywords", {}).get("period")
    return get_traits(program).works_in_place and (period is None or not stateful(period).needs)


@dataclass
class Events:
    """The calls by which the rest of a group follows an optimizer's steps."""

    announce: Callable[[bool, bool], None] = lambda is_update, is_scaled: None
    """Before the program gets gradients or an update, after which it may communicate."""
    before_exchange: Callable[[], None] = lambda: None
    after_step: list[Callable[[bool], None]] = field(default_factory=list)
    """At the end of each step, with whether the workers have synchronised in it."""
    after_skipped_update: Callable[[], None] = lambda: None


@dataclass
class StepRecord:
    """What has happened in an optimizer's steps."""

    begun: int = 0
    """The steps that the other workers can count on, also before the first exchange of each."""
    last_averaged: int = 0
    """The last one whose update was that of averaged gradients."""
    last_synchronised: int = 0
    skipped: int = 0
    """Those whose gradients the script has read, but not used."""
    has_updated: bool = False
    is_apart: bool = False
    """Whether each worker has made the last ones alone. Their models then differ if a device is not deterministic."""
    # Of the present step:
    is_scaled: bool = False
    """Whether a `GradScaler` reads its gradients."""
    passes_scaled: bool = False
    """Whether the program is exchanging such gradients now."""
    has_synchronised: bool = False
    has_shared: bool = False
    gain: float | None = None
    """Its gain, if the program measures that."""


class OptimizerLoop:
    """Runs a distributed training program on one optimizer's parameters, driven by the user's training loop.

    Args:
        number: That of the optimizer.
        statistics: The names of the running statistics that are exchanged with this optimizer's parameters.
        machine: The node of the machines, if they are the program's workers.
    """

    def __init__(
        self,
        script: WatchedScript,
        number: int,
        gradients: Gradients,
        statistics: Sequence[str],
        program: Program,
        exchange: Exchange,
        training: LoopTraining,
        everyone: Replicas,
        replicas: Replicas,
        machine: MachineNode | None,
    ) -> None:
        self._script = script
        self._number = number
        self._gradients = gradients
        self._reads = gradients.reads[number]
        self._reads.on_gradient = self._note_gradient
        self._reads.on_backward_end = lambda: self._sender.end_backward()
        self._reads.on_change = self._note_zeroing
        self.statistics = statistics
        self.program = program
        self.given_exchange = exchange
        self.training = training
        self.traits = get_traits(program)
        self.everyone = everyone
        self._machine = machine
        self.steps = 0
        """The number of gradients that have been exchanged."""
        self.record = StepRecord()
        self.trained: dict[str, Tensor] = {}
        """The parameters that the program knows, by name: those that are trainable, or have been."""
        self.equal = EqualReplicas(training, replicas, lambda: script.unoptimized.names, script.findings)
        self.keeps_gradients = False
        """Whether each process keeps its own gradients, since the caller averages the models."""
        self.is_averaged = True
        """Whether no step has been made since all workers were given the same model."""
        self.events = Events()
        self._coroutine: Coroutine[Any, Any, Tensor] | None = None

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The script's optimizer."""
        return self._reads.optimizer

    @property
    def name(self) -> str:
        """That of the program in recipes; "" for a user's own."""
        return get_program_name(self.program)

    @property
    def layout(self) -> Layout:
        """That of the trained parameters and their running statistics."""
        return self._view.flat_layout

    def find_parameters(self) -> dict[str, Tensor]:
        """Return the optimizer's parameters by name, in the model's order; then those that are not the model's."""
        return _name_parameters(
            self._script.model, (each for group in self.optimizer.param_groups for each in group["params"])
        )

    def find_statistics(self) -> dict[str, Tensor]:
        """Return the running statistics by name; moving or converting a model replaces these tensors."""
        return {name: self._get_buffer(name) for name in self.statistics}

    @property
    def old_statistics(self) -> Tensor:
        """The running statistics (buffers,) whose change is sent with the next gradients."""
        return self._reads.view.old_statistics

    def _get_buffer(self, name: str) -> Tensor:
        buffer: Tensor = attrgetter(name)(self._script.model)  # TorchScript has no `get_buffer`
        return buffer

    def find_common_model(self) -> Mapping[str, Tensor] | None:
        """Return the tensors from which all workers' local steps began, by name, if the program keeps them."""
        common = self.node.state.shared.get(self.traits.common_model)
        if isinstance(common, Tensor) and not isinstance(common, FlatView):
            return self.layout.views(common)
        return None

    def has_own_model(self) -> bool:
        """Return whether this worker's parameters may differ from the others', without communication."""
        if self.is_averaged or self.traits.equal_replicas:
            return False
        values = self.find_common_model()
        if values is None:
            return not (self.traits.resumable_in_loop and self.record.has_synchronised)
        parts = {name: get_local(each) for name, each in self.trained.items()}
        return any(not torch.equal(each, values[name].to(each)) for name, each in parts.items())

    def has_new_parameters(self) -> bool:
        """Return whether the optimizer has trainable parameters that the program does not know."""
        groups = self.optimizer.param_groups
        known = self._positions
        return any(each.requires_grad and id(each) not in known for group in groups for each in group["params"])

    def start(self, state: ProgramState, also: Collection[str] = ()) -> None:
        """Start the program from the model's current parameters; a running program is stopped first.

        Args:
            also: The names of parameters that take part even if they are frozen.
        """
        self.stop()
        held = self.find_parameters()
        self.trained = {name: each for name, each in held.items() if each.requires_grad or name in also}
        self.trained = self.trained or {name: each for name, each in held.items() if each.is_floating_point()}
        parameters = list(self.trained.values())
        self._positions = {id(each): position for position, each in enumerate(parameters)}
        layout = self._make_layout()
        if self.training.data.bits and layout.dtype.is_complex:
            raise QuorateError("`bits` can't code the gradients of complex parameters", "leave out `bits`")
        self._view = ParametersView(layout, parameters, self._get_buffer)
        if not self.traits.equal_replicas:
            self._view.compensation = self._script.view_compensation(layout, parameters)
        gradients = GradientsView(
            layout, parameters, self._get_buffer, self._reads.placeholders, self._exchange_in_place
        )
        gradients.get_factor = lambda: self._reads.factor
        self._reads.view = gradients
        process = self.everyone.node
        workers = self.equal.replicas.node
        training: Any = self.training
        if self._machine is None:
            self._sender = GradientExchange(gradients, process, workers)
            self._coded = CodedExchange(gradients, workers, self.training.time_program)
        else:
            workers = self._machine
            training = MachineTraining(self.training, self._machine.machines)
            self._sender = MachineGradients(gradients, self._machine, layout, self.training)
            self._coded = CodedExchange(gradients, self._machine.across, self.training.time_program)
            self._team = Team(Replicas(self._machine.inside, process.device))
            self._team.begin_own_steps()
        self.flat: Tensor = self._view
        """The program's parameters (d,): a view of the model, or a copy."""
        if _works_in_place(self.program):
            self.training.announce_exchange = self._announce_exchange
        else:
            self.flat = materialize(self._view)
        self.training.begin(self.layout, self.flat)
        self.node = LoopNode(process, workers, self.training, state)
        exchange = replace(self.given_exchange, is_scaled=lambda: self.record.passes_scaled).laid_out(self.layout)
        self._coroutine = self.program(self.node, training, exchange, optimizer=self.training, steps=UNLIMITED)
        self._advance()
        self.copy_from_model(statistics=True)
        self._reads.watch(held.values(), fills_unused=not self.traits.steps_locally)

    def _make_layout(self) -> Layout:
        """Return the layout of the trained parameters and their running statistics."""
        tensors = {name: get_local(each) for name, each in (self.trained | self.find_statistics()).items()}
        dtype = reduce(torch.promote_types, (each.dtype for each in tensors.values()))
        if not self.traits.works_in_place:  # the program sums its copies in their own dtype
            dtype = torch.promote_types(dtype, torch.float32)
        layout = bucket_layout([(name, each.shape) for name, each in tensors.items()], dtype)
        buffers = sum(tensors[name].numel() for name in self.statistics)
        rate_changes = tuple(layout.places[each][2] for each in self._find_rate_changes())
        return replace(layout, buffers=buffers, rate_changes=rate_changes)

    def _find_rate_changes(self) -> list[int]:
        """Return the first worker's positions of very different rates, since all must divide their messages alike."""
        if not self.traits.saves_messages:  # only these programs stream
            return []
        positions = find_rate_changes(list(self.trained.values()), [self.optimizer])
        return list(self.equal.replicas.gather_json(positions)[0])

    def stop(self) -> None:
        """End the program; all workers must call this after the same step."""
        if self._coroutine is not None:
            self.node.finish_exchanges()
            self._cancel_trials()
            self._sender.close()
            self._coded.close()
            self._coroutine.close()
            self._coroutine = None

    def close(self) -> None:
        """End the program without any communication."""
        self.equal.draws.end_update()
        if self._coroutine is not None:
            self._sender.close()
            self._coded.close()
            self._coroutine.close()

    def copy_from_model(self, statistics: bool = False) -> None:
        """Show the program the model's present parameters, and its running statistics if requested."""
        end = self.layout.parameters.numel
        if statistics:
            end = self.layout.numel
            self._reads.view.remember_statistics()
        if self.flat is not self._view:
            self._view.read(slice(0, end), self.flat[:end])

    def _copy_to_model(self) -> None:
        """Load the program's copy of the parameters and running statistics into the model, if it has one."""
        if self.flat is not self._view:
            if self.training.undoes_merges and self.record.has_updated:
                self._require_no_merge()
            self._view.write(slice(0, self.layout.numel), self.flat)
            self._reads.view.remember_statistics()

    def _require_no_merge(self) -> None:
        """Raise if a program that has not declared local steps changes the weights, which the optimizer would undo."""
        end = self.layout.parameters.numel
        if not torch.allclose(materialize(self._view)[:end], self.flat[:end], rtol=0, atol=0, equal_nan=True):
            raise QuorateError(
                f"`{self.name or 'this program'}` changes the weights between steps, but the optimizer computes them"
                " from a copy of its own, or lets them drift, and would undo that",
                'use "auto" or "synchronous_sgd", which exchange gradients',
            )

    def _advance(self) -> bool:
        """Run the program until it next requests a gradient or an update; return whether it has communicated."""
        assert self._coroutine is not None
        calls = self.everyone.node.progress[1]
        self.training.average = None
        with self.training.time_program():
            while not isinstance(awaited := self._coroutine.send(None), LoopRequest):
                awaited.wait()
        self._request = awaited
        self.flat = awaited.args[0]
        return bool(self.everyone.node.progress[1] != calls)

    @torch.no_grad()
    def average_by_program(self) -> None:
        """Let the program average the workers with its codec, if it offers that; all must call this after a step."""
        if self.training.average is not None:
            drive(self.training.average.run())
            self.training.average = None  # until the next step, the workers stay equal

    def _note_gradient(self, parameter: Tensor) -> None:
        if id(parameter) in self._positions and not self._script.division.is_alone:
            self._sender.add_gradient(self._positions[id(parameter)], self.training.weights)
            if self.training.data.bits or self._script.division.is_allowed:  # whose program may choose bits later
                self._coded.add_gradient(self._positions[id(parameter)], self.training.weights)

    def _note_zeroing(self) -> None:
        self._sender.note_zeroing()
        self._coded.note_zeroing()

    def _cancel_trials(self) -> None:
        self._sender.cancel()
        self._coded.cancel()

    @property
    def _steps_locally(self) -> bool:
        return self.traits.steps_locally or self.training.stream.is_on

    def note_read(self, is_scaled: bool) -> None:
        """Exchange the gradients that the script reads, unless they stay this worker's own.

        A local step then begins only with `optimizer.step()`, since the script may first compute other gradients at
        other weights, as SAM does. But a `GradScaler` may leave out that call, and a node's processes step together.
        """
        is_node = self.equal.replicas is not self.everyone or self._script.division.joins_node
        if self._steps_locally and not (is_scaled or is_node):
            self._reads.unmark()
        else:
            self.exchange(is_scaled)

    @torch.no_grad()
    def exchange(self, is_scaled: bool = False) -> None:
        """Pass the gradients to the program, and replace them with those for its next update, or with 0 if none is due.

        Args:
            is_scaled: Whether a `GradScaler` reads them, which skips the step if they are infinite.
        """
        if self._reads.is_exchanged:
            return
        record = self.record
        if not self._reads.is_continued:
            self._count_skipped_step()
        self.finish_step()
        self._reads.is_continued = False
        self._reads.unmark()
        self.events.announce(False, is_scaled)
        record.begun += 1
        record.is_scaled = is_scaled
        self.events.before_exchange()
        has_slices = self._gradients.sharing.has_slices
        if has_slices and (self.traits.equal_replicas or (self.traits.chooses_strategy and not self._steps_locally)):
            with self.node.wait_outside_program():
                self._gradients.weigh(self._number, self.everyone, self.training.weights)
        elif self.traits.equal_replicas:
            self._gradients.weigh(self._number, self.everyone, self.training.weights)
        elif has_slices:
            self._gradients.sharing.weigh_alone(self._number)
        if not self.training.stream.is_on and self._measures_gain:
            self._gradients.before_average(self._number)
        # Later, a worker may wait for the update of another.
        if not self.training.rates.were_compared and not self.training.data.shares_gradients:
            self.equal.compare_rates()
        self._reads.is_exchanged = True
        self.steps += 1
        self.is_averaged = False
        follows_average = record.has_synchronised
        record.has_synchronised = False
        record.has_shared = False
        self._view.begin_step()
        record.passes_scaled = is_scaled
        try:
            self._pass_gradients()
            self._join_gradients_within()
        finally:
            record.passes_scaled = False
            self._reads.view.drop_dense_copies()
        self._end_exchange(follows_average)
        may_skip = is_scaled and not unscales_in_step(self.optimizer)
        if may_skip and self._request.is_update and self._reads.view.has_overflowed():
            # The scaler skips `optimizer.step()`, maybe on this worker alone, while the others wait to synchronise.
            self.finish_step()
            self._reads.is_exchanged = True

    @property
    def _measures_gain(self) -> bool:
        """Whether averaged gradients may be worth more than one machine's step."""
        division = self._script.division
        return not (division.is_exact and division.gives_one_machine_step)

    def _join_gradients_within(self) -> None:
        """Give the processes of this machine the mean of their gradients, if they have divided a step."""
        sender = self._sender
        is_due = self._script.division.joins_node and not self.record.has_synchronised and self.flat is self._view
        if is_due and isinstance(sender, MachineGradients):
            sender.average_within(self.steps, partial(self._gradients.weigh_by_divisors, self._number))

    def _end_exchange(self, follows_average: bool) -> None:
        record = self.record
        training = self.training
        if self.traits.equal_replicas or (record.has_synchronised and self.flat is self._view):
            record.last_averaged = record.begun
        record.gain = max(1.0, training.factors.boost) if training.factors.adapts_rate else None
        if record.has_shared:  # all step at the mean of their rates
            self.equal.compare_weights(self._view, self.steps)
        else:
            if self._gradients.sharing.end(self._number):
                self._gradients.party.log(f"step {training.outlook.earlier_steps + self.steps}: {ALIKE}")
            # In the other programs, some workers may synchronise without the rest.
            have_all_met = self.traits.resumable_in_loop and (follows_average or record.has_synchronised)
            is_exchanging = self.node.is_exchanging
            is_averaged = record.has_synchronised and not record.is_apart
            self.equal.compare_if_due(self._view, self.steps, have_all_met, is_exchanging, is_averaged)
        if record.has_synchronised and self.traits.resumable_in_loop:  # all have got the same gradients
            with training.time_program():
                self.equal.draws.agree()
                if not record.has_shared and self._measures_gain:  # shared gradients have their own measurement
                    self._gradients.after_average(self._number, self.everyone, record.is_scaled)

    def exchange_nothing(self, is_scaled: bool) -> None:
        """Take part in an exchange without gradients, and drop its result, as a worker that has no more inputs."""
        self._reads.unmark()
        gradients = {parameter: parameter.grad for parameter in self._view.parameters}
        for parameter in gradients:
            parameter.grad = None
        self._reads.is_exchanged = False
        self.exchange(is_scaled)
        for parameter, gradient in gradients.items():
            parameter.grad = gradient

    def _pass_gradients(self) -> None:
        """Run the program with the loop's gradients up to its next request."""
        if self.flat is self._view:
            self._request.result = (float("nan"), self._reads.view)
            self._advance()
            self._replace_gradients(unless=self._reads.view)
            return
        self.copy_from_model()
        own = torch.empty_like(self.flat)
        self._reads.view.read_update(slice(0, len(own)), self.layout, own, Marks.ANYWHERE)
        writes = count_writes(own)
        self._request.result = (float("nan"), own)
        self.record.has_synchronised = self._advance()
        is_unchanged = not self.record.has_synchronised and count_writes(own) == writes
        self._replace_gradients(unless=own if is_unchanged else None)
        self._copy_to_model()

    def keep_gradients(self, are_kept: bool) -> None:
        """Set `keeps_gradients`; all processes must call this."""
        self.keeps_gradients = are_kept
        if are_kept:
            self._cancel_trials()

    def _announce_exchange(self, *arguments: Any) -> None:
        if self.training.data.shares_gradients:
            self._reads.view.remember_statistics()
        elif self._script.division.gains_nothing:
            self._cancel_trials()
            self._reads.view.remember_statistics()
        elif self.training.data.bits and not self.keeps_gradients:
            self._cancel_trials()
            self._reads.view.remember_statistics()
            if self.equal.replicas is self.everyone and self._machine is None:  # others are first summed in a node
                self._coded.announce(self.training.data.bits)
        elif not self.keeps_gradients:
            self._coded.cancel()
            self._sender.announce(*arguments)

    async def _exchange_in_place(
        self, exchange: Exchange, state: Tree, at: StepContext, weights: Weights
    ) -> tuple[Tensor, Tree]:
        """Exchange the gradients for a program that has a view of them."""
        if self.keeps_gradients:
            return self._reads.view, state
        self.record.has_synchronised = True
        if self.training.data.can_share_gradients and self.training.data.shares_gradients:
            self.record.has_shared = True
            self._share_gradients()
            return self._reads.view, state
        if self._script.division.is_alone or (self._script.division.gains_nothing and self._have_equal_gradients()):
            self._keep_whole_gradients()
            return self._reads.view, state
        if self.record.is_apart:
            self.record.is_apart = False
            self.equal.follow_rank_zero(self._view)
        self._gradients.weigh_by_divisors(self._number, self.equal.replicas)
        bits = self.training.data.bits
        if not bits:
            return await self._sender.run(exchange, state, at, weights)
        if isinstance(self._sender, MachineGradients):
            await self._sender.run_coded(self._coded, bits, at, weights)
        else:
            self._coded.run(bits, weights)
        return self._reads.view, state

    def _have_equal_gradients(self) -> bool:
        """Return whether all workers have computed the same, as in a first step that draws no random numbers."""
        if self.equal.replicas is not self.everyone or self._machine is not None:
            return False
        view = self._reads.view
        gradients = map(view.get_dense, range(len(view.parameters)))
        lengths = [0.0 if each is None else float(torch.linalg.vector_norm(each)) for each in gradients]
        return not self.everyone.find_different([torch.tensor(lengths, dtype=torch.float64, device="cpu")])

    def _keep_whole_gradients(self) -> None:
        """Send nothing to the other workers, since this one has computed the whole step."""
        self.record.is_apart = True
        self._cancel_trials()
        if isinstance(self._sender, MachineGradients):
            self._sender.average_within(self.steps, partial(self._gradients.weigh_by_divisors, self._number))

    def _share_gradients(self) -> None:
        """Take the parties' weighted mean of the gradients, and of the running statistics' changes."""
        party = self._gradients.party
        sharing = self._gradients.sharing
        view = self._reads.view
        entries = self.layout.parameters.numel
        if sharing.begin(self._number):
            party.log(describe_sharing(2 * entries, 32 if party.wants_exact else None))
        if self.layout.buffers:
            place = slice(entries, self.layout.numel)
            layout = self.layout.between(place.start, place.stop)
            change = view.read_update(place, layout, view.old_statistics.clone(), Marks.NOWHERE)
            node = self.everyone.node
            view.write_aggregate(place, layout, node.all_reduce(change, party.weight / node.size).wait(), Marks.NOWHERE)
        sharing.exchange(self._number, self.steps - 1, self.record.is_scaled)
        self.training.data.are_data_alike = sharing.shared[self._number].are_alike

    def _count_skipped_step(self) -> None:
        """Raise if a node often reads gradients, and then computes new ones instead of making a local step."""
        if not self._steps_locally or not self._request.is_update:
            return
        self.record.skipped += 1
        if self.record.skipped >= max(3, self.steps / 3):  # a loop may skip a bad step now and then
            raise QuorateError(
                "the loop often reads gradients and computes new ones without `optimizer.step()` in between, as SAM"
                " does. On a node of several processes, that counts as a step, so an average may come between them",
                'use "synchronous_sgd", or read the gradients only after the last `backward()` of a step',
            )

    def _replace_gradients(self, unless: Tensor | None) -> None:
        """Write the gradients (d,) of the program's next update into `.grad`, or zeros if it requests no update."""
        if not self._request.is_update:
            for parameter in self._view.parameters:
                if parameter.grad is not None:
                    parameter.grad.zero_()
        elif self._request.args[1] is not unless:
            whole = slice(0, self.layout.numel)
            self._reads.view.write_aggregate(whole, self.layout, self._request.args[1], Marks.ANYWHERE)
            self._reads.view.finish_writing()

    def begin_update(self) -> None:
        """Exchange the gradients unless the script has read them, before `optimizer.step()`."""
        with self.training.time_program():
            self.exchange()
            self._reads.view.prepare_step()
            if not self._request.is_update:
                self._reads.drop()
        self.equal.draws.begin_update()
        self.training.optimizers.begin_update()

    def end_update(self) -> None:
        """Finish the step, after `optimizer.step()`."""
        self.equal.draws.end_update()
        self.training.optimizers.end_update()
        if self._request.is_update:
            self.record.has_updated = True
            with self.training.time_program():
                self._pass_parameters()

    def finish_step(self) -> None:
        """Pass the model's parameters to the program if it waits for an update that the loop has skipped."""
        if self._request.is_update:
            self._pass_parameters()
            if not self._reads.is_continued:  # the script has only looked at the sum of its first micro-batches
                self.events.after_skipped_update()

    @torch.no_grad()
    def _pass_parameters(self) -> None:
        """Run the program with the model's parameters up to its next request."""
        self.events.announce(True, False)
        self._reads.is_exchanged = False
        if self._machine is not None and not self.record.has_synchronised:
            self._average_within(self._machine)
        self.copy_from_model()
        is_copy = self.flat is not self._view
        buffers = self.layout.buffers
        if is_copy and buffers:
            self.flat[-buffers:] -= self._request.args[1][-buffers:]
        self._request.result = (self.flat, {})
        has_communicated = self._advance()
        if self._request.is_update:
            raise QuorateError("the program updates the parameters twice per gradient, which a loop can't do")
        self.record.has_synchronised |= has_communicated if is_copy else self._view.was_written
        self._copy_to_model()
        if self.record.has_synchronised:
            self.record.last_synchronised = self.record.begun
        for callback in self.events.after_step:
            callback(self.record.has_synchronised)

    def _average_within(self, machine: MachineNode) -> None:
        """Give the processes of this machine the mean of their steps."""
        division = self._script.division
        if not division.joins_node:
            if self._script.clock.is_used:  # from now on, their optimizers differ, and can't share gradients
                division.node_size = 1
        elif not self._script.behaviours[self._number].rounds_randomly:  # equal gradients have made equal steps
            return
        share = find_share_within(machine, self.training.weights)[machine.inside.rank]
        with machine.count_calls_within():
            self._team.average_steps(self.list_tensors, share)

    def list_tensors(self) -> list[Tensor]:
        """Return this process's parts of the trained parameters and of the running statistics."""
        return [get_local(each) for each in (self.trained | self.find_statistics()).values()]
