"""Runs a program on the parameters of one optimizer; `optimizer.step()` advances it.

Where the program computes a gradient, it gets the one of the loop's `backward()`. Where it updates the parameters, the
loop's own optimizer does. The model keeps its tensors: a program that works in place gets views of them, and
any other one gets flat copies.

The gradients are exchanged when they are first read after `backward()`: by clipping, by a `GradScaler`, or by
`optimizer.step()`. What the loop sees is what its optimizer steps with.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import replace
from functools import partial, reduce
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from quorate.core._flat_views import FlatView, materialize
from quorate.core._program_traits import get_traits
from quorate.core._torch_internals import call_after_backward, count_writes, get_backward_pass_id
from quorate.core.errors import QuorateError
from quorate.core.layout import Layout
from quorate.core.prng import Rand
from quorate.core.trees import Tree
from quorate.engines.processes._machine_node import MachineNode
from quorate.engines.processes.coroutines import drive
from quorate.engines.processes.node import ProcessNode
from quorate.exchange._named_buckets import bucket_layout
from quorate.exchange.exchange import Exchange
from quorate.loops._script_warnings import warn_in_script
from quorate.loops.group._common_draws import CommonDraws
from quorate.loops.group._equal_optimizers import equalize_optimizer
from quorate.loops.group._gradient_exchange import GradientExchange
from quorate.loops.group._gradients_view import GradientsView, Marks, Placeholders
from quorate.loops.group._machines import MachineGradients, MachineRates, MachineTraining, find_share_within
from quorate.loops.group._step_mean import StepMean
from quorate.loops.group.local_gradients import LocalGradients
from quorate.loops.group.program_adapter import UNLIMITED, LoopNode, LoopRequest, LoopTraining, ProgramState
from quorate.loops.group.replicas import Replicas
from quorate.loops.script._boost import RateFactors
from quorate.loops.script._model_views import ParametersView
from quorate.loops.script._rate_changes import find_rate_changes
from quorate.loops.script.sharding import get_local, is_sharded
from quorate.loops.script.wrappers import _name_parameters
from quorate.training.sync_periods import stateful

Program = Callable[..., Coroutine[Any, Any, Tensor]]
_COMPARED, _STEPS_BETWEEN_COMPARISONS = 4096, 64  # entries of the replicas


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


class OptimizerLoop:
    """Runs a distributed training program on one optimizer's parameters, driven by the user's training loop.

    Args:
        model: The whole model, without wrappers.
        statistics: The names of the running statistics that are exchanged with this optimizer's parameters.
        process: The node of all processes.
        node: The node of the processes that hold the same parameters.
        before_exchange: Called with this object before it exchanges gradients.
        machine: The node of the machines, if they are the program's workers.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        statistics: Sequence[str],
        program: Program,
        exchange: Exchange,
        process: ProcessNode,
        node: Any,
        weights: Sequence[float] | None,
        seed: int,
        before_exchange: Callable[[OptimizerLoop], None],
        machine: MachineNode | None = None,
    ) -> None:
        """Bind a distributed training program to one optimizer, without registering any hooks yet."""
        self.model = model
        self.optimizer = optimizer
        self.statistics = statistics
        self.program = program
        self.training = LoopTraining(optimizer, weights, Rand(seed))
        self.name = get_program_name(program)
        self.traits = get_traits(program)
        self.steps = 0
        """The number of gradients that have been exchanged."""
        self.trained: dict[str, Tensor] = {}
        """The parameters that the program knows, by name: those that are trainable, or have been."""
        self.given_exchange = exchange
        self._process = process
        self._replicas = node
        self._machine = machine
        self.training._is_reporting = process.rank == 0
        if machine is not None:
            self.training.rates = MachineRates(optimizer, machine)
            self.training.processes = tuple(map(len, machine.machines))
        self._keeps_gradients = False
        self._share: Callable[[bool], None] | None = None  # takes the place of an exchange while the program wants that
        self._has_shared = False  # in the present step
        self._before_exchange = before_exchange
        self.after_step: list[Callable[[bool], None]] = []
        """Called at the end of each step, with whether the workers have synchronised in it."""
        self.on_step_end: Callable[[], None] = lambda: None
        """Called after these if the script has left out the step's update."""
        self.is_averaged = True
        """Whether no step has been made since all workers were given the same model."""
        self.announce: Callable[[bool, bool], None] = lambda is_update, is_scaled: None
        """Called before the program gets gradients or an update, after which it may communicate."""
        self._on_step: Callable[[], None] = lambda: None
        self._begun = 0  # the steps that the other workers can count on, also before the first exchange of each
        self._last_averaged_step = 0  # the last one whose update was that of averaged gradients
        self._last_synchronised_step = 0
        self._was_scaled = False
        self._coroutine: Coroutine[Any, Any, Tensor] | None = None
        self._exchanged = False  # the gradients are those of the next update
        self._is_scaled = False  # a `GradScaler` reads the gradients that are being exchanged
        self._has_synchronised = False  # in the present step
        self._placeholders = Placeholders(are_sparse=isinstance(optimizer, torch.optim.SparseAdam))
        self._backward_pass = -1  # the last one that has computed a gradient
        self._draws = CommonDraws(Replicas(node, process.device), process.device)
        self._has_updated = False
        self._has_followers = False
        self._gain: float | None = None  # of the present step, if the program measures it
        self._comparison_due = 0
        self._before_average: Callable[[], object] = lambda: None
        self._after_average: Callable[[], None] = lambda: None
        self._view_compensation: Callable[[Layout, Sequence[Tensor]], FlatView | None] = lambda *_: None
        self._skipped = 0
        self._has_warned_of_skip = False
        self._has_warned_of_own_model = False
        self._marks = LocalGradients(self.exchange, lambda: self._sender.note_zeroing())
        self._gradient_hooks: list[RemovableHandle] = []

    def find_parameters(self) -> dict[str, Tensor]:
        """Return the optimizer's parameters by name, in the model's order; then those that are not the model's."""
        return _name_parameters(self.model, (each for group in self.optimizer.param_groups for each in group["params"]))

    def find_statistics(self) -> dict[str, Tensor]:
        """Return the running statistics by name; moving or converting a model replaces these tensors."""
        return {name: self._get_buffer(name) for name in self.statistics}

    @property
    def old_statistics(self) -> Tensor:
        """The running statistics (buffers,) whose change is sent with the next gradients."""
        return self._gradients.old_statistics

    def _get_buffer(self, name: str) -> Tensor:
        buffer: Tensor = attrgetter(name)(self.model)  # TorchScript has no `get_buffer`
        return buffer

    def find_common_values(self, loaded: Collection[str]) -> list[tuple[Tensor, Tensor]]:
        """Return the tensors that may differ between workers, each with its last common values; warn if none exist.

        Args:
            loaded: The names of the parameters that the script has loaded, which are the next common values.
        """
        values = self._find_common_model()
        if values is not None:
            tensors = self.trained | self.find_statistics()
            return [(get_local(each), values[name]) for name, each in tensors.items() if name not in loaded]
        if self.has_own_model() and not self._has_warned_of_own_model:
            self._has_warned_of_own_model = True
            warn_in_script(
                f"after step {self.steps}, `{self.name or 'this program'}` has no common model, so `loop.common()`"
                " shows this worker's own; `loop.averaged()` on all processes gives their average"
            )
        return []

    def _find_common_model(self) -> Mapping[str, Tensor] | None:
        """Return the tensors from which all workers' local steps began, by name, if the program keeps them."""
        common = self.node.state.shared.get(self.traits.common_model)
        if isinstance(common, Tensor) and not isinstance(common, FlatView):
            return self.layout.views(common)
        return None

    def has_own_model(self) -> bool:
        """Return whether this worker's parameters may differ from the others', without communication."""
        if self.is_averaged or self.traits.equal_replicas:
            return False
        values = self._find_common_model()
        if values is None:
            return not (self.traits.resumable_in_loop and self._has_synchronised)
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
        self._parameters = list(self.trained.values())
        self._positions = {id(each): position for position, each in enumerate(self._parameters)}
        self.layout = self._make_layout()
        self._view = ParametersView(self.layout, self._parameters, self._get_buffer)
        self._view.compensation = self._view_compensation(self.layout, self._parameters)
        self._gradients = GradientsView(
            self.layout, self._parameters, self._get_buffer, self._placeholders, self._exchange_in_place
        )
        workers = self._replicas
        training: Any = self.training
        if self._machine is None:
            self._sender = GradientExchange(self._gradients, self._process, self._replicas)
        else:
            workers = self._machine
            training = MachineTraining(self.training, self._machine.machines)
            self._sender = MachineGradients(self._gradients, self._machine, self.layout, self.training)
            self._step_mean = StepMean(self._machine.inside, self._process.device)
        self.flat: Tensor = self._view
        """The program's parameters (d,): a view of the model, or a copy."""
        if _works_in_place(self.program):
            self.training.announce_exchange = self._announce_exchange
        else:
            self.flat = materialize(self._view)
        self.training.begin(self.layout, self.flat)
        self.node = LoopNode(self._process, workers, self.training, state)
        exchange = replace(self.given_exchange, is_scaled=lambda: self._is_scaled).laid_out(self.layout)
        self._coroutine = self.program(self.node, training, exchange, optimizer=self.training, steps=UNLIMITED)
        self._advance()
        self.copy_from_model(statistics=True)
        self._add_hooks(held.values())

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
        positions = find_rate_changes(self._parameters, [self.optimizer])
        return list(Replicas(self._replicas, self._process.device).gather_json(positions)[0])

    def _add_hooks(self, parameters: Collection[Tensor]) -> None:
        """Replace the gradient hooks that mark gradients as local."""
        for handle in self._gradient_hooks:
            handle.remove()
        self._gradient_hooks.clear()
        mark_gradient = torch.compiler.disable(self._mark_gradient)
        for parameter in parameters:
            if parameter.is_floating_point() or parameter.is_complex():
                trains, parameter.requires_grad = parameter.requires_grad, True  # hooks need it
                self._gradient_hooks.append(parameter.register_post_accumulate_grad_hook(mark_gradient))
                parameter.requires_grad = trains

    def stop(self) -> None:
        """End the program; all workers must call this after the same step."""
        if self._coroutine is not None:
            self.node.finish_exchanges()
            self._sender.cancel()
            self._sender.close()
            self._coroutine.close()
            self._coroutine = None

    def close(self) -> None:
        """Remove all hooks and marks, without any communication."""
        for handle in self._gradient_hooks:
            handle.remove()
        self._draws.end_update()
        self._unmark()
        self._placeholders.remove()
        self._marks.close()
        if self._coroutine is not None:
            self._sender.close()
            self._coroutine.close()

    def _unmark(self) -> None:
        """Remove the local-gradient marks, so that reading a gradient no longer triggers an exchange."""
        self._marks.unmark([each.grad for group in self.optimizer.param_groups for each in group["params"]])

    def copy_from_model(self, statistics: bool = False) -> None:
        """Show the program the model's present parameters, and its running statistics if requested."""
        end = self.layout.parameters.numel
        if statistics:
            end = self.layout.numel
            self._gradients.remember_statistics()
        if self.flat is not self._view:
            self._view.read(slice(0, end), self.flat[:end])

    def _copy_to_model(self) -> None:
        """Load the program's copy of the parameters and running statistics into the model, if it has one."""
        if self.flat is not self._view:
            if self.training.undoes_merges and self._has_updated:
                self._require_no_merge()
            self._view.write(slice(0, self.layout.numel), self.flat)
            self._gradients.remember_statistics()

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
        calls = self._process.progress[1]
        self.training.average = None
        with self.training.time_program():
            while not isinstance(awaited := self._coroutine.send(None), LoopRequest):
                awaited.wait()
        self._request = awaited
        self.flat = awaited.args[0]
        return self._process.progress[1] != calls

    @torch.no_grad()
    def average_by_program(self) -> None:
        """Let the program average the workers with its codec, if it offers that; all must call this after a step."""
        if self.training.average is not None:
            drive(self.training.average())
            self.training.average = None  # until the next step, the workers stay equal

    def _mark_gradient(self, parameter: Tensor) -> None:
        """Mark a newly accumulated gradient as not yet exchanged; runs as a post-accumulate-grad hook."""
        self._marks.mark(parameter.grad)
        self._placeholders.forget(parameter)
        self._exchanged = False
        if id(parameter) in self._positions:
            self._sender.add_gradient(self._positions[id(parameter)], self.training.weights)
        backward_pass = get_backward_pass_id()
        if backward_pass not in (self._backward_pass, -1):
            self._backward_pass = backward_pass
            if not self.traits.steps_locally and not is_sharded(parameter):
                call_after_backward(torch.compiler.disable(self._end_backward))

    def _end_backward(self) -> None:
        """Give all parameters a marked gradient, also those that this worker has not used."""
        for parameter in self._parameters:
            self._placeholders.add(parameter)
            self._marks.mark(parameter.grad)
        self._sender.end_backward()

    @torch.no_grad()
    def exchange(self, is_scaled: bool = False) -> None:
        """Pass the gradients to the program, and replace them with those for its next update, or with 0 if none is due.

        Args:
            is_scaled: Whether a `GradScaler` reads them, which skips the step if they are infinite.
        """
        if self._exchanged:
            return
        self._warn_of_skipped_step()
        self.finish_step()
        self._unmark()
        self.announce(False, is_scaled)
        self._begun += 1
        self._was_scaled = is_scaled
        self._on_step()
        self._before_average()
        self._before_exchange(self)
        # Later, a worker may wait for the update of another.
        if not self.training.rates.were_compared and not self.training.shares_gradients:
            self.compare_rates()
        self._exchanged = True
        self.steps += 1
        self.is_averaged = False
        follows_average = self._has_synchronised
        self._has_synchronised = False
        self._has_shared = False
        self._view.begin_step()
        self._is_scaled = is_scaled
        try:
            self._pass_gradients()
        finally:
            self._is_scaled = False
            self._gradients.drop_dense_copies()
        if self.traits.equal_replicas or (self._has_synchronised and self.flat is self._view):
            self._last_averaged_step = self._begun
        self._gain = None
        if self.training.adapts_rate:
            self._gain = max(1.0, self.training.boost)
        self._compare_rates_if_due(follows_average)
        if self._has_synchronised and self.traits.resumable_in_loop:  # all have got the same gradients
            with self.training.time_program():
                self._draws.agree()
                self._after_average()
        may_skip = is_scaled and not getattr(self.optimizer, "_step_supports_amp_scaling", False)
        if may_skip and self._request.is_update and self._gradients.has_overflowed():
            # The scaler skips `optimizer.step()`, maybe on this worker alone, while the others wait to synchronise.
            self.finish_step()
            self._exchanged = True

    def scale_gradients(self, factor: float) -> None:
        """Multiply this process's gradients just before their exchange; 0 also removes those that are not finite."""
        self._sender.note_zeroing()  # buckets that have left early are outdated
        for parameter in self._parameters:
            if parameter.grad is not None and factor:
                parameter.grad.mul_(factor)
            elif parameter.grad is not None:
                parameter.grad.zero_()

    def _compare_rates_if_due(self, follows_average: bool) -> None:
        """Compare the learning rates just after the workers have waited for each other anyway."""
        rates = self.training.rates
        if self._has_shared:  # all step at the mean of their rates
            if self.steps >= self._comparison_due and not self.training.is_uneven:
                self._keep_replicas_equal()
            return
        had_followers = self._has_followers
        self._has_followers = bool(self.training.followers)
        if self._has_followers:  # the rates travel with the rounds
            return
        if had_followers:  # each has known only of its own differences
            with self.training.time_program():
                rates.have_differed = any(
                    Replicas(self._replicas, self._process.device).gather_json(rates.have_differed)
                )
            self.compare_rates()
        # In the other programs, some workers may synchronise without the rest.
        have_all_met = self.traits.resumable_in_loop and (follows_average or self._has_synchronised)
        if rates.is_due(have_all_met, self.node.is_exchanging) and not self.training.is_uneven:
            had_differed = rates.have_differed
            self.compare_rates()
            all_have_updated = self._has_synchronised and not rates.absent
            if all_have_updated and rates.have_differed and not had_differed:
                # Equal gradients have made unequal steps, which a program that averages gradients would never undo.
                Replicas(self._replicas, self._process.device).broadcast([get_local(each) for each in self._parameters])
            elif all_have_updated and not rates.have_differed and self.steps >= self._comparison_due:
                self._keep_replicas_equal()
        rates.count_step()

    def _keep_replicas_equal(self) -> None:
        """Notice if equal gradients have made unequal steps, and continue from rank 0's weights and optimizer."""
        self._comparison_due = self.steps + min(self.steps, _STEPS_BETWEEN_COMPARISONS)
        replicas = Replicas(self._replicas, self._process.device)
        entries = self.layout.parameters.numel
        if not replicas.find_different([self._view.sample(entries // _COMPARED | 1, entries)]):
            return
        self._comparison_due = 0
        replicas.broadcast([get_local(each) for each in self._parameters])
        equalize_optimizer(self.training.layers, replicas, self.training.written_keys, averages=False)
        self._draws.expect_draws()
        if replicas.node.rank == 0:
            warn_in_script(
                "equal gradients have given the workers different weights, as with an optimizer that also uses its"
                " worker's own loss or Hessian; all continue from those of rank 0 whenever that is found"
            )

    def compare_rates(self) -> None:
        """Compare the workers' learning rates; all must call this."""
        rates = self.training.rates
        with self.training.time_program():
            rates.compare(self._replicas._gather_numbers(rates.write()), self._replicas.rank)

    def exchange_nothing(self, is_scaled: bool) -> None:
        """Take part in an exchange without gradients, and drop its result, as a worker that has no more inputs."""
        self._unmark()
        gradients = {parameter: parameter.grad for parameter in self._parameters}
        for parameter in gradients:
            parameter.grad = None
        self._exchanged = False
        self.exchange(is_scaled)
        for parameter, gradient in gradients.items():
            parameter.grad = gradient

    def _pass_gradients(self) -> None:
        """Run the program with the loop's gradients up to its next request."""
        if self.flat is self._view:
            self._request.result = (float("nan"), self._gradients)
            self._advance()
            self._replace_gradients(unless=self._gradients)
            return
        self.copy_from_model()
        own = torch.empty_like(self.flat)
        self._gradients.read_update(slice(0, len(own)), self.layout, own, Marks.ANYWHERE)
        writes = count_writes(own)
        self._request.result = (float("nan"), own)
        self._has_synchronised = self._advance()
        is_unchanged = not self._has_synchronised and count_writes(own) == writes
        self._replace_gradients(unless=own if is_unchanged else None)
        self._copy_to_model()

    def _keep_gradients(self) -> None:
        """Leave each process its own gradients from now on, since the caller averages the models; all call this."""
        self._keeps_gradients = True
        self._sender.cancel()

    def _announce_exchange(self, *arguments: Any) -> None:
        if self.training.shares_gradients:
            self._gradients.remember_statistics()
        elif not self._keeps_gradients:
            self._sender.announce(*arguments)

    async def _exchange_in_place(self, exchange: Exchange, state: Tree, *arguments: Any) -> tuple[Tensor, Tree]:
        """Exchange the gradients for a program that has a view of them."""
        if self._keeps_gradients:
            return self._gradients, state
        self._has_synchronised = True
        if self._share is not None and self.training.shares_gradients:
            self._has_shared = True
            self._share(self._is_scaled)
            return self._gradients, state
        return await self._sender.run(exchange, state, *arguments)

    def _warn_of_skipped_step(self) -> None:
        """Warn once if the loop often reads gradients, and then computes new ones instead of making a step."""
        if self._has_warned_of_skip or not self.traits.steps_locally or not self._request.is_update:
            return
        self._skipped += 1
        if self._skipped >= max(3, self.steps / 3):  # a loop may skip a bad step now and then
            self._has_warned_of_skip = True
            warn_in_script(
                "the loop often reads gradients and computes new ones without `optimizer.step()` in between, which"
                f" `{self.name or 'this program'}` counts as a step, so it may synchronise there;"
                " unless it skips steps on purpose,"
                " read gradients only after the last `backward()` of a step, or use `synchronous_sgd`."
                " An optimizer that is created within the `with` needs a `with` of its own"
            )

    def _replace_gradients(self, unless: Tensor | None) -> None:
        """Write the gradients (d,) of the program's next update into `.grad`, or zeros if it requests no update."""
        if not self._request.is_update:
            for parameter in self._parameters:
                if parameter.grad is not None:
                    parameter.grad.zero_()
        elif self._request.args[1] is not unless:
            whole = slice(0, self.layout.numel)
            self._gradients.write_aggregate(whole, self.layout, self._request.args[1], Marks.ANYWHERE)
            self._gradients.finish_writing()

    def _begin_update(self) -> RateFactors:
        """Exchange the gradients unless the script has read them, and return the rates of the update."""
        with self.training.time_program():
            self.exchange()
            self._gradients.prepare_step()
            if not self._request.is_update:
                for parameter in self._parameters:
                    parameter.grad = None
        self._draws.begin_update()
        self._groups_before = [dict(each) for each in self.optimizer.param_groups]
        return RateFactors(self.training.boost, self.training.stretch, self.training.rates.choose())

    def _end_update(self) -> None:
        """Mark the gradients as not yet exchanged, and finish the step, after `optimizer.step()`."""
        self._draws.end_update()
        for group, before in zip(self.optimizer.param_groups, self._groups_before, strict=False):
            self.training.written_keys.update(key for key, each in group.items() if before.get(key) is not each)
        self._exchanged = False
        if self._request.is_update:
            self._has_updated = True
            with self.training.time_program():
                self._pass_parameters()

    def finish_step(self) -> None:
        """Pass the model's parameters to the program if it waits for an update that the loop has skipped."""
        if self._request.is_update:
            self._pass_parameters()
            self.on_step_end()

    @torch.no_grad()
    def _pass_parameters(self) -> None:
        """Run the program with the model's parameters up to its next request."""
        self.announce(True, False)
        self._exchanged = False
        if self._machine is not None and not self._has_synchronised:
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
        self._has_synchronised |= has_communicated if is_copy else self._view.was_written
        self._copy_to_model()
        if self._has_synchronised:
            self._last_synchronised_step = self._begun
        for callback in self.after_step:
            callback(self._has_synchronised)

    def _average_within(self, machine: MachineNode) -> None:
        """Give the processes of this machine the mean of their steps."""
        tensors = [get_local(each) for each in (self.trained | self.find_statistics()).values()]
        share = find_share_within(machine, self.training.weights)[machine.inside.rank]
        with machine.count_calls_within():
            self._step_mean.average(tensors, share)
