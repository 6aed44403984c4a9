"""Runs a program on the parameters of one optimizer; `optimizer.step()` advances it.

Where the program computes a gradient, it gets the one of the loop's `backward()`. Where it updates the parameters, the
loop's own optimizer does. The program works on a flat copy of the parameters, so the model keeps its tensors.

The gradients are exchanged when they are first read after `backward()`: by clipping, by a `GradScaler`, or by
`optimizer.step()`. What the loop sees is what its optimizer steps with.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Collection, Coroutine, Sequence
from dataclasses import replace
from functools import partial, reduce
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from quorate.core._program_traits import get_traits
from quorate.core._torch_internals import call_after_backward, copy_each, get_backward_pass_id
from quorate.core.errors import QuorateError, QuorateWarning
from quorate.core.layout import Layout
from quorate.core.missing_gradients import find_marked, set_marks
from quorate.core.prng import Rand
from quorate.engines.own_loop.local_gradients import LocalGradients
from quorate.engines.own_loop.overlap import bucket_layout
from quorate.engines.own_loop.program_adapter import UNLIMITED, LoopNode, LoopRequest, LoopTraining, ProgramState
from quorate.engines.own_loop.sharding import get_local, is_sharded
from quorate.engines.processes.node import ProcessNode
from quorate.exchange.exchange import Exchange
from quorate.training.sync_periods import stateful

Program = Callable[..., Coroutine[Any, Any, Tensor]]


def get_program_name(program: Program) -> str:
    """Return the name that a program has in recipes; "" for a user's own."""
    while isinstance(program, partial):
        program = program.func
    package, _, name = getattr(program, "__module__", "").rpartition(".")
    return name if package == "quorate.programs" else ""


def _reads_gradients(program: Program) -> bool:
    """Return whether a program does more with a gradient than pass it to the update."""
    if not get_traits(program).steps_locally or not isinstance(program, partial):
        return True
    return "period" not in program.keywords or bool(stateful(program.keywords["period"]).needs)


class OptimizerLoop:
    """Runs a distributed training program on one optimizer's parameters, driven by the user's training loop.

    Args:
        model: The whole model, without wrappers.
        statistics: The names of the running statistics that are exchanged with this optimizer's parameters.
        process: The node of all processes.
        node: The node of the processes that hold the same parameters.
        before_exchange: Called with this object before it exchanges gradients.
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
        self._before_exchange = before_exchange
        self._reads_gradients = _reads_gradients(program)
        self._coroutine: Coroutine[Any, Any, Tensor] | None = None
        self._exchanged = False  # the gradients are those of the next update
        self._is_scaled = False  # a `GradScaler` reads the gradients that are being exchanged
        self._placeholders: dict[int, Tensor] = {}  # zeros in place of missing gradients, by the id of the parameter
        self._sparse: list[Tensor] = []  # parameters whose exchanged gradients are sparse until the step
        self._backward_pass = -1  # the last one that has computed a gradient
        self._skipped = 0
        self._has_warned_of_skip = False
        self._marks = LocalGradients(self.exchange)
        self._gradient_hooks: list[RemovableHandle] = []
        self._step_hooks: list[RemovableHandle] = []

    def find_parameters(self) -> dict[str, Tensor]:
        """Return the optimizer's parameters by name, in the model's order; then those that are not the model's."""
        held = {id(each): each for group in self.optimizer.param_groups for each in group["params"]}
        named = {name.replace("_orig_mod.", ""): each for name, each in self.model.named_parameters()}
        found: dict[str, Tensor] = {name: held.pop(id(each)) for name, each in named.items() if id(each) in held}
        return found | {f"parameter {number} of the optimizer": each for number, each in enumerate(held.values())}

    def find_statistics(self) -> dict[str, Tensor]:
        """Return the running statistics by name; moving or converting a model replaces these tensors."""
        return {name: self.model.get_buffer(name) for name in self.statistics}

    def has_new_parameters(self) -> bool:
        """Return whether the optimizer has trainable parameters that the program does not know."""
        groups, known = self.optimizer.param_groups, self._known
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
        self._known = {id(each) for each in self._parameters}
        self._changed = set(self._known)  # those that may have been trained since they were last loaded
        tensors = {name: get_local(each) for name, each in (self.trained | self.find_statistics()).items()}
        dtype = reduce(torch.promote_types, (each.dtype for each in tensors.values()))
        layout = bucket_layout([(name, each.shape) for name, each in tensors.items()], dtype)
        self.layout: Layout = replace(layout, buffers=sum(tensors[name].numel() for name in self.statistics))
        device = self._parameters[0].device
        initial = torch.cat([each.reshape(-1).to(device, dtype) for each in tensors.values()])
        self.training.begin(self.layout, initial)
        self.node = LoopNode(self._process, self._replicas, self.training, state, self.traits.reads_initial_once)
        exchange = replace(self.given_exchange, is_scaled=lambda: self._is_scaled).laid_out(self.layout)
        self._coroutine = self.program(self.node, self.training, exchange, optimizer=self.training, steps=UNLIMITED)
        self.flat, self._views = initial, list(self.layout.views(initial).values())
        self._advance()
        self.copy_from_model(statistics=True)
        self._add_hooks(held.values())

    def _add_hooks(self, parameters: Collection[Tensor]) -> None:
        """Replace the gradient hooks that mark gradients as local, and register the optimizer's step hooks once."""
        for handle in self._gradient_hooks:
            handle.remove()
        self._gradient_hooks.clear()
        for parameter in parameters:
            if parameter.is_floating_point() or parameter.is_complex():
                trains, parameter.requires_grad = parameter.requires_grad, True  # hooks need it
                self._gradient_hooks.append(parameter.register_post_accumulate_grad_hook(self._mark_gradient))
                parameter.requires_grad = trains
        self._step_hooks = self._step_hooks or [
            self.optimizer.register_step_pre_hook(self._before_step),
            self.optimizer.register_step_post_hook(lambda *_: self._after_step()),
        ]

    def stop(self) -> None:
        """End the program; all workers must call this after the same step."""
        if self._coroutine is not None:
            self.node.finish_exchanges()
            self._coroutine.close()
            self._coroutine = None

    def close(self) -> None:
        """Remove all hooks and marks, without any communication."""
        for handle in (*self._gradient_hooks, *self._step_hooks):
            handle.remove()
        self._unmark()
        self._remove_placeholders()
        self._marks.close()
        if self._coroutine is not None:
            self._coroutine.close()

    def _unmark(self) -> None:
        """Remove the local-gradient marks, so that reading a gradient no longer triggers an exchange."""
        self._marks.unmark([each.grad for group in self.optimizer.param_groups for each in group["params"]])

    def copy_from_model(self, statistics: bool = False) -> None:
        """Copy the model's parameters into the program's flat vector, and its running statistics if requested."""
        tensors = [*self._parameters, *(self.find_statistics().values() if statistics else ())]
        copy_each(self._views[: len(tensors)], [get_local(each) for each in tensors])

    def _copy_to_model(self, parameters: bool = True) -> None:
        """Copy the program's running statistics and, if requested, its non-frozen parameters into the model."""
        if parameters:
            for parameter, view in zip(self._parameters, self._views, strict=False):
                if parameter.requires_grad or id(parameter) in self._changed:
                    get_local(parameter).copy_(view)
            self._changed.clear()
        for buffer, view in zip(self.find_statistics().values(), self._views[len(self._parameters) :], strict=True):
            get_local(buffer).copy_(view)

    def _advance(self) -> bool:
        """Run the program until it next requests a gradient or an update; return whether it has communicated."""
        assert self._coroutine is not None
        calls = self._process.progress[1]
        while not isinstance(awaited := self._coroutine.send(None), LoopRequest):
            awaited.wait()
        self._request = awaited
        if awaited.args[0] is not self.flat:
            self.flat = awaited.args[0]
            self._views = list(self.layout.views(self.flat).values())
        return self._process.progress[1] != calls

    def _mark_gradient(self, parameter: Tensor) -> None:
        """Mark a newly accumulated gradient as not yet exchanged; runs as a post-accumulate-grad hook."""
        self._marks.mark(parameter.grad)
        self._placeholders.pop(id(parameter), None)
        self._exchanged = False
        backward_pass = get_backward_pass_id()
        if backward_pass not in (self._backward_pass, -1):
            self._backward_pass = backward_pass
            if not self.traits.steps_locally and not is_sharded(parameter):
                call_after_backward(self._add_placeholders)

    def _add_placeholders(self) -> None:
        """Give zero gradients to the parameters that this worker has not used, since other workers may have used them.

        Clipping and a `GradScaler` list the gradients before they read one, and would miss the others.
        """
        for parameter in self._parameters:
            if parameter.grad is None and parameter.requires_grad:
                zeros = torch.zeros_like(parameter)
                if isinstance(self.optimizer, torch.optim.SparseAdam):
                    zeros = zeros.to_sparse(1)
                parameter.grad = self._placeholders[id(parameter)] = zeros
            self._marks.mark(parameter.grad)

    def _has_placeholder(self, parameter: Tensor) -> bool:
        """Return whether a parameter's `grad` is the zero tensor that stands in for a missing gradient."""
        return parameter.grad is not None and self._placeholders.get(id(parameter)) is parameter.grad

    def _remove_placeholders(self) -> None:
        """Remove the zero placeholder gradients of parameters that no worker has used.

        Placeholders that the loop has modified are kept.
        """
        if self._placeholders:
            for parameter in filter(self._has_placeholder, self._parameters):
                if parameter.grad is not None and not parameter.grad.to_dense().any():
                    parameter.grad = None
            self._placeholders.clear()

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
        self._before_exchange(self)
        self._exchanged = True
        self.steps += 1
        self._changed.update(id(each) for each in self._parameters if each.requires_grad)
        if not self.traits.predictable_writes:
            self.copy_from_model()
        own = self._flatten_gradients() if self._reads_gradients else self._flatten_statistics()
        version, self._request.result, self._is_scaled = own._version, (float("nan"), own), is_scaled
        try:
            has_communicated = self._advance()
        finally:
            self._is_scaled = False
        if not (self.traits.predictable_writes and self._request.is_update):
            self._copy_to_model()
        result: Tensor | None = self._request.args[1] if self._request.is_update else None
        if self._reads_gradients and (has_communicated or result is not own or own._version != version):
            self._replace_gradients(result)
        if is_scaled and result is not None and self._has_overflowed():
            # The scaler skips `optimizer.step()`, maybe on this worker alone, while the others wait to synchronise.
            self.finish_step()
            self._exchanged = True

    def _has_overflowed(self) -> bool:
        """Return whether any local gradient contains an infinite or NaN entry."""
        gradients = (get_local(each.grad) for each in self._parameters if each.grad is not None)
        finite = [(each.coalesce().values() if each.is_sparse else each).isfinite().all() for each in gradients]
        return not all(finite)

    def _flatten_statistics(self) -> Tensor:
        """Return the running statistics' change (old minus new) since the program last saw them, as one vector."""
        flat, before = self.flat, self._views[len(self._parameters) :]
        now = self.find_statistics().values()
        return torch.cat([flat[:0], *((old - new.to(flat)).reshape(-1) for old, new in zip(before, now, strict=True))])

    def _warn_of_skipped_step(self) -> None:
        """Warn once if the loop often reads gradients, and then computes new ones instead of making a step."""
        if self._has_warned_of_skip or not self.traits.steps_locally or not self._request.is_update:
            return
        self._skipped += 1
        if self._skipped >= max(3, self.steps / 3):  # a loop may skip a bad step now and then
            self._has_warned_of_skip = True
            warnings.warn(
                "the loop often reads gradients and computes new ones without `optimizer.step()` in between, which"
                f" `{self.name or 'this program'}` counts as a step, so it may synchronise there;"
                " unless it skips steps on purpose,"
                " read gradients only after the last `backward()` of a step, or use `synchronous_sgd`",
                QuorateWarning,
                stacklevel=2,
            )

    def _flatten_gradients(self) -> Tensor:
        """Return the gradients (d,), followed by the changes of the running statistics."""
        flat, parts, missing = self.flat, [], []
        for (name, parameter), view in zip(self.trained.items(), self._views, strict=False):
            gradient = parameter.grad
            if gradient is None or self._has_placeholder(parameter):
                missing.append(name)
            parts.append(torch.zeros_like(view) if gradient is None else get_local(gradient).to_dense())
        joined = torch.cat([*(each.reshape(-1).to(flat) for each in parts), self._flatten_statistics()])
        return set_marks(self.layout, joined, [name for name in missing if name in self.layout.entries])

    def _replace_gradients(self, result: Tensor | None) -> None:
        """Write the exchanged gradients (d,) into the parameters' `.grad` in place; zero them if `result` is None."""
        if result is None:
            for parameter in self._parameters:
                if parameter.grad is not None:
                    parameter.grad.zero_()
            return
        self._sparse.clear()
        missing = find_marked(self.layout, result)
        for (name, parameter), view in zip(self.trained.items(), self.layout.views(result).values(), strict=False):
            if name in missing and self._has_placeholder(parameter):
                continue  # the loop may be reading it
            self._placeholders.pop(id(parameter), None)
            if not parameter.requires_grad or name in missing:
                parameter.grad = None
            elif parameter.grad is not None and parameter.grad.is_sparse:
                parameter.grad.copy_(view.to(parameter).to_sparse(parameter.grad.sparse_dim()))
                self._sparse.append(parameter)
            elif isinstance(self.optimizer, torch.optim.SparseAdam):
                parameter.grad = view.to(parameter).to_sparse(1)
            else:
                if parameter.grad is None:
                    parameter.grad = torch.empty_like(parameter)
                get_local(parameter.grad).copy_(view)

    def _before_step(self, optimizer: Any, args: Any, kwargs: Any) -> Any:
        """Exchange the gradients; compute them first if the loop has given a closure."""
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self.exchange()
        self._remove_placeholders()
        if not isinstance(self.optimizer, torch.optim.SparseAdam):  # as on workers that had no gradient
            for parameter in self._sparse:
                parameter.grad = None if parameter.grad is None else parameter.grad.to_dense()
        self._sparse.clear()
        if not self._request.is_update:
            for parameter in self._parameters:
                parameter.grad = None
        if closure is None:
            return None
        if "closure" in kwargs:
            return args, {**kwargs, "closure": lambda: loss}
        return (args[0], lambda: loss, *args[2:]), kwargs

    def _after_step(self) -> None:
        """Mark the gradients as not yet exchanged, and finish the step, after `optimizer.step()`."""
        self._exchanged = False
        self.finish_step()

    @torch.no_grad()
    def finish_step(self) -> None:
        """Pass the model's parameters to the program if it waits for an update, also for one that the loop skipped."""
        if not self._request.is_update:
            return
        self._exchanged = False
        self.copy_from_model()
        flat = self.flat
        if buffers := self.layout.buffers:
            flat[-buffers:] -= self._request.args[1][-buffers:]
        version, self._request.result = flat._version, (flat, {})
        has_communicated = self._advance()
        if self._request.is_update:
            raise QuorateError("the program updates the parameters twice per gradient, which a loop can't do")
        is_unchanged = (
            self.traits.predictable_writes and not has_communicated and self.flat is flat and flat._version == version
        )
        self._copy_to_model(parameters=not is_unchanged)
