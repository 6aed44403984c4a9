"""The parts of a model that one worker holds, and their forward and backward passes on micro-batches.

Gradients are accumulated directly in one flat tensor, so a micro-batch needs no memory for them. A backward pass can be
split: first the gradient with respect to the input, which another worker waits for, and later the gradient of the
parameters. Split and unsplit passes, and a single process that computes the whole model, give bit-identical results.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, get_gradient_edge

from quorate.core.errors import QuorateError
from quorate.core.layout import Layout
from quorate.core.missing_gradients import empty_sum
from quorate.core.model_draws import PassSeeding, seed_part_evaluation
from quorate.tasks.data import to_device
from quorate.tasks.units import Chain, tie
from quorate.training.gradient import Batch, Gradient, TaskError, apply, describe_exception
from quorate.training.losses.loss_weights import Weighting
from quorate.training.splitting.activations import Activations, differentiable, map_activations
from quorate.training.task_errors import require_finite, require_scalar
from quorate.training.trial_pass import Rollback

Call = tuple[nn.Module | nn.Parameter, GradientEdge]
"""A module with its own parameters and the autograd edge of its output; or a parameter used outside any called
module.
"""


class GradientSum:
    """The flat gradient (k,) of a worker's parameters, into which backward passes accumulate.

    Args:
        layout: the layout of the worker's parameters.
    """

    def __init__(self, layout: Layout, like: Tensor) -> None:
        """Allocate a flat buffer for accumulating gradients, with a view for each parameter."""
        self.flat = empty_sum(like)
        self.views = layout.parameters.views(self.flat[: layout.parameters.numel])
        self.parameters = list[nn.Parameter]()
        """The parameters that the gradient belongs to, once a backward pass has begun."""


@dataclass(eq=False)
class ForwardPass:
    """A forward pass of a micro-batch, whose backward pass is still to come.

    Args:
        output: the detached output; for the model's last part, the loss.
        attached: the output with its autograd graph; for the last part, times the micro-batch's fraction of the
            samples.
        x: the input, if its gradient is needed.
        calls: the recorded module calls, which a split backward pass needs.
        shared: parameters that a later part uses too, by name; that part's gradients are fed in here.
    """

    output: Activations
    attached: Activations
    x: Activations | None
    calls: Sequence[Call] = ()
    shared: Mapping[str, Tensor] = field(default_factory=dict)
    derivatives: Sequence[Tensor | None] = ()


class UnitSource(Protocol):
    """The interface that builds a stage's units: a `DividedTraining`, or one worker's shard of its layers."""

    @property
    def gradient(self) -> Gradient:
        """The `Gradient` object of the whole model, which holds the task's objective."""
        ...

    @property
    def device(self) -> torch.device:
        """The device on which the units compute."""
        ...

    @property
    def tied(self) -> Mapping[str, str]:
        """Parameters that are tied to one in an earlier unit, as alias -> original name in the state dict."""
        ...

    def build(self, names: Collection[str]) -> Chain:
        """Build the named units with their initial parameters, as one module."""
        ...

    def layout_of(self, names: Collection[str]) -> Layout:
        """Return the flat layout of the parameters of the named units."""
        ...

    def unit(self, part: Chain, name: str) -> nn.Module:
        """Return the named unit from a model part that `build` has returned."""
        ...

    @property
    def unit_of(self) -> Mapping[str, str]:
        """A mapping from the state dict name of each parameter and buffer to the name of its unit."""
        ...


class ModelStage:
    """A pipeline stage: the parts of a task's model that one worker holds, each made of consecutive units.

    Args:
        parts: the unit names of each part, by part index.
        last: the index of the model's last part, which also computes the loss.
        module: the units of all parts, if they are built already.
    """

    def __init__(
        self, training: UnitSource, parts: Mapping[int, Sequence[str]], last: int, module: Chain | None = None
    ) -> None:
        """Build the units of this worker's parts unless `module` is given, and tie their shared parameters."""
        names = [unit for part in sorted(parts) for unit in parts[part]]
        self._training, self._last, self._objective = training, last, training.gradient.objective
        self.module, self._names = module or training.build(names), dict(parts)
        self._modes = [(module, module.training) for module in self.module.modules()]
        self.layout = training.layout_of(names)
        named = dict(self.module.named_parameters(remove_duplicate=False)) | dict(self.module.named_buffers())
        self._held = {name: named[name.removeprefix("model.")] for name, _, _ in self.layout.places}
        self.aliases = self._tie_within_parts(training.tied)
        """Copies of parameters of an earlier part of the model, with their names there; they are not trained here."""
        self._units = {part: [training.unit(self.module, name) for name in units] for part, units in parts.items()}
        self._unit_names = {id(self._units[part][i]): name for part in parts for i, name in enumerate(parts[part])}
        self._adopted: Tensor | None = None
        self._sum: GradientSum | None = None
        self._calls: list[Call] | None = None
        self._evaluating, self._hooked = False, False
        self._owned, self._known = dict[int, list[nn.Parameter]](), set[int]()
        self._alone = dict[int, list[nn.Parameter]]()
        self._stochastic, self._in_place = dict[int, bool](), False
        self._seeding = PassSeeding()

    def initial(self) -> Tensor:
        """Return a flat copy (k,) of the module's current parameters; before training, these are the initial ones."""
        flat = [each.detach().reshape(-1).to(self.layout.dtype) for each in self._held.values()]
        return torch.cat(flat) if flat else torch.zeros(0, dtype=self.layout.dtype)

    def _tie_within_parts(self, tied: Mapping[str, str]) -> dict[str, str]:
        """Tie the shared parameters within each part, and return those tied across parts, as alias -> original name."""
        found = dict[str, str]()
        own = dict(self.module.named_parameters(remove_duplicate=False))
        for alias, original in tied.items():
            if alias not in own:
                continue
            if self.find_part(alias) == self.find_part(original):
                tie(self.module, alias, original)
            else:
                found[alias] = original
        return found

    def find_part(self, name: str) -> int | None:
        """Return the index of the part that holds a parameter; None if another worker holds it."""
        unit = self._training.unit_of[name]
        return next((part for part, units in self._names.items() if unit in units), None)

    def parameter(self, name: str) -> nn.Parameter:
        """Return a parameter of the module, by its name in the state dict."""
        return self.module.get_parameter(name)

    def adopt(self, parameters: Tensor) -> None:
        """Make the module's parameters views of a flat tensor (k,), and copy its buffers from that tensor."""
        if parameters is self._adopted:
            return
        for name, view in self.layout.views(parameters).items():
            held = self._held[name]
            if isinstance(held, nn.Parameter):
                held.data = view
            else:
                held.copy_(view if held.is_floating_point() else view.round())
        self._adopted = parameters

    def release(self) -> None:
        """Drop the references to parameters and gradients, freeing their memory until `adopt` or `attach`."""
        for each in self._held.values():
            if isinstance(each, nn.Parameter):
                each.data, each.grad = each.new_empty(0), None
        self._adopted = self._sum = None

    def attach(self, parameters: Tensor) -> None:
        """Point the module's parameters at a flat tensor (k,) again, for a backward pass; buffers are unchanged."""
        for name, view in self.layout.parameters.views(parameters[: self.layout.parameters.numel]).items():
            self._held[name].data = view

    def buffer_changes(self, parameters: Tensor, total: GradientSum) -> None:
        """Write each buffer's old value minus its new value into the flat gradient; see `quorate.core.layout`."""
        for name, before in self.layout.buffer_views(parameters).items():
            view = self.layout.buffer_views(total.flat)[name]
            view.copy_(before - self._held[name].to(before.dtype))
        if self.layout.buffers:
            self._adopted = None

    def forward(
        self,
        part: int,
        parameters: Tensor,
        x: Any,
        y: Any,
        share: float,
        batch: Batch,
        divided: bool = False,
        shared: Sequence[str] = (),
    ) -> ForwardPass:
        """Run one part's forward pass on a micro-batch; the last part also computes the loss.

        Args:
            x: the output of the previous part, or the micro-batch's inputs.
            y: the targets, for the last part.
            share: the fraction of the batch's samples that are in this micro-batch.
            batch: the micro-batch, for its random stream.
            divided: whether the backward pass will be split into input gradient and weight gradient.
            shared: names of parameters that a later part uses, too.

        Raises:
            TaskError: if the model or the loss raises an exception, or the loss is not finite.
        """
        self.adopt(parameters)
        if self._evaluating:
            self._evaluating = False
            for module, mode in self._modes:
                module.training = mode
        if divided and not self._hooked:
            self._install_call_hooks()
        entered = map_activations(_as_graph_leaf, x) if part else None
        self._calls = [] if divided else None
        uses = {name: self.parameter(name).view_as(self.parameter(name)) for name in shared}
        try:
            output = self._run_units(part, x if entered is None else entered, batch)
            calls = [] if self._calls is None else self._with_parameters(part, self._calls)
            if part != self._last:
                return ForwardPass(map_activations(Tensor.detach, output), output, entered, calls, uses)
            loss = self._compute_loss(output, y, batch)
            require_finite(loss.item())
            return ForwardPass(loss.detach(), loss / (1 / share) if share != 1 else loss, entered, calls, uses)
        except QuorateError:
            raise
        except Exception as error:
            raise TaskError(f"the model or its loss failed: {describe_exception(error)}") from error
        finally:
            self._calls = None

    def _compute_loss(self, output: Any, y: Any, batch: Batch) -> Tensor:
        """Return the loss of a micro-batch, weighted as a part of the whole batch."""
        if batch.normalizers is None:
            return require_scalar(self._objective.loss(output, y))
        weights = self._training.gradient.loss_weights
        with (weighting := Weighting(weights.terms, y, batch.size, batch.normalizers)):
            loss = self._objective.loss(output, y)
        loss = require_scalar(weighting.finish(loss, output))
        weights.warn(batch.normalizers)
        return loss

    def _run_units(self, part: int, x: Any, batch: Batch) -> Any:
        """Run a part's units in order; their random numbers don't depend on how the model is split."""
        for number, unit in enumerate(self._units[part]):
            first = number == 0 and part > 0
            if first and self._in_place:
                x = map_activations(Tensor.clone, x)
            if self._stochastic.get(id(unit), True):
                x = self._run_seeded_unit(unit, x, batch)
                continue
            try:
                x = apply(unit, x)
            except RuntimeError as error:
                if not first or self._in_place or "in-place" not in str(error):
                    raise
                self._in_place = True  # its input is a leaf of the graph
                x = apply(unit, map_activations(Tensor.clone, x))
        return x

    def _run_seeded_unit(self, unit: nn.Module, x: Any, batch: Batch) -> Any:
        """Run a unit with its own random seed, and record whether it draws random numbers."""
        stream = (*batch.stream, self._unit_names[id(unit)])
        with self._seeding.seed(id(unit), batch._replace(stream=stream).seed, self._training.device) as drawn:
            try:
                with nullcontext() if id(unit) in self._stochastic else Rollback(unit).attempt():
                    found = apply(unit, x)
            except RuntimeError as error:
                if "in-place" not in str(error):
                    raise
                self._in_place = True
                found = apply(unit, map_activations(Tensor.clone, x))
            self._stochastic.setdefault(id(unit), drawn())
        return found

    def backward(
        self,
        done: ForwardPass,
        derivative: Activations | None,
        total: GradientSum,
        of_later: Mapping[str, Tensor] | None = None,
    ) -> Activations | None:
        """Accumulate a micro-batch's gradient into `total`, and return the gradient of its input, if there is one.

        Args:
            derivative: the gradient of the loss with respect to the output; None for the last part.
            of_later: gradients of shared parameters from the later parts that use them, by name.
        """
        self._bind_gradients(total)
        later = of_later or {}
        outputs, given = _pair_outputs_with_gradients(done.attached, derivative)
        torch.autograd.backward([*outputs, *(done.shared[name] for name in later)], [*given, *later.values()])
        if isinstance(done.x, tuple):
            return tuple(torch.zeros_like(x) if x.grad is None else x.grad for x in differentiable(done.x))
        return None if done.x is None else done.x.grad

    def input_gradient(self, done: ForwardPass, derivative: Activations | None) -> Activations | None:
        """Run the first half of a split backward pass, and return the input's gradient; see `weight_gradient`."""
        several = done.x if isinstance(done.x, tuple) else () if done.x is None else (done.x,)
        entered = [x for x in several if x.requires_grad]
        outputs, given = _pair_outputs_with_gradients(done.attached, derivative)
        wanted: list[Any] = [*(edge for _, edge in done.calls), *entered]
        found = torch.autograd.grad(outputs, wanted, given, retain_graph=True, allow_unused=True) if wanted else ()
        done.derivatives, by_input = found[: len(done.calls)], found[len(done.calls) :]
        self._add_gradients(done, [self.parameter(name) for name in self.aliases])  # another worker waits for them
        if isinstance(done.x, tuple):
            return tuple(
                torch.zeros_like(x) if each is None else each for x, each in zip(entered, by_input, strict=True)
            )
        return by_input[0] if by_input else None

    def weight_gradient(
        self, done: ForwardPass, total: GradientSum, of_later: Mapping[str, Tensor] | None = None
    ) -> None:
        """Run the second half of a split backward pass: accumulate the parameters' gradients after `input_gradient`."""
        self._bind_gradients(total)
        self._add_gradients(done, list(total.parameters), of_later or {})
        done.calls = done.derivatives = ()

    def _add_gradients(
        self, done: ForwardPass, wanted: Sequence[nn.Parameter], of_later: Mapping[str, Tensor] | None = None
    ) -> None:
        """Accumulate the gradients of the `wanted` parameters from the saved gradients of their modules' outputs."""
        if not wanted:
            return
        later, chosen = dict(of_later or {}), {id(each) for each in wanted}
        for (module, edge), derivative in reversed(list(zip(done.calls, done.derivatives, strict=True))):
            own = [each for each in self._owned[id(module)] if id(each) in chosen]
            if derivative is None or not own:
                continue
            entering = [name for name in later if any(self.parameter(name) is each for each in own)]
            outputs: list[Any] = [edge, *(done.shared[name] for name in entering)]
            given = [derivative, *(later.pop(name) for name in entering)]
            torch.autograd.backward(outputs, given, retain_graph=True, inputs=own)

    def untrained_state(self) -> dict[str, Tensor]:
        """Return the state dict entries of these units that are not trained parameters, by name."""
        trained = {name.removeprefix("model.") for name, _, _ in self.layout.places} | self.aliases.keys()
        return {name: each.detach().clone() for name, each in self.module.state_dict().items() if name not in trained}

    def pop_alias_gradient(self, alias: str) -> Tensor:
        """Return and clear the accumulated gradient of a parameter that is tied to one in an earlier part."""
        parameter = self.parameter(alias)
        found, parameter.grad = parameter.grad, None
        return empty_sum(parameter) if found is None else found

    def _bind_gradients(self, total: GradientSum) -> None:
        """Point each parameter's `grad` at its view of `total`, so that backward passes accumulate there."""
        if self._sum is not total:
            held = {name: self._held[name] for name in total.views}
            for name, view in total.views.items():
                held[name].grad = view
            total.parameters = [each for each in held.values() if isinstance(each, nn.Parameter)]
            self._sum = total

    def end_sum(self) -> None:
        """Drop the references to the accumulated gradient, so that its memory is free for the next one."""
        if self._sum is not None:
            for each in self._sum.parameters:
                each.grad = None
            self._sum = None

    def _install_call_hooks(self) -> None:
        """Install forward hooks that record module calls, which a split backward pass needs."""
        self._hooked = True
        for module in self.module.modules():
            module.register_forward_hook(self._record_call)

    def _record_call(self, module: nn.Module, args: Any, output: Any) -> None:
        """Forward hook: record a module with the autograd edges of its outputs."""
        if self._calls is not None:
            for each in output if isinstance(output, tuple) else (output,):
                if isinstance(each, Tensor) and each.requires_grad:
                    self._calls.append((module, get_gradient_edge(each)))

    def _with_parameters(self, part: int, calls: Sequence[Call]) -> list[Call]:
        """Select the recorded calls of the modules that own parameters.

        A module may use a submodule's parameters without calling it, as `nn.MultiheadAttention` does. Parameters that
        the model's own `forward` uses directly each get an entry of their own.
        """
        if part not in self._known:
            self._known.add(part)
            called = {id(module) for module, _ in calls}
            for unit in self._units[part]:
                self._find_owners(unit, unit, called)
                alone = [] if id(unit) in called else self._owned.pop(id(unit), [])
                self._alone.setdefault(part, []).extend(each for each in alone if each.requires_grad)
                self._owned |= {id(each): [each] for each in alone}
        used = [each for each in calls if self._owned.get(id(each[0]))]
        return used + [(each, get_gradient_edge(each)) for each in self._alone.get(part, ())]

    def _find_owners(self, module: nn.Module, owner: nn.Module, called: Collection[int]) -> None:
        """Assign each parameter in a module tree to the nearest enclosing module that is actually called."""
        owner = module if id(module) in called else owner
        self._owned.setdefault(id(owner), []).extend(module.parameters(recurse=False))
        for child in module.children():
            self._find_owners(child, owner, called)

    @torch.no_grad()
    def outputs(self, part: int, parameters: Tensor, x: Any, batch: int = 0) -> Activations:
        """Run one part's forward pass in evaluation mode, and return its output.

        Args:
            batch: The number of the batch within its evaluation, which seeds the part's random numbers.

        Raises:
            TaskError: if the model raises an exception.
        """
        self.adopt(parameters)
        self.module.eval()
        self._evaluating = True
        x = to_device(x, self._training.device)
        if part and self._in_place:
            x = map_activations(Tensor.clone, x)
        try:
            with seed_part_evaluation(part, batch, self._training.device):
                for unit in self._units[part]:
                    x = apply(unit, x)
        except QuorateError:
            raise
        except Exception as error:
            raise TaskError(f"the model failed on the test data: {describe_exception(error)}") from error
        return map_activations(Tensor.detach, x)  # it may hold a parameter, whose memory is used again


def _as_graph_leaf(x: Tensor) -> Tensor:
    """Detach a part's input, and make it require a gradient if it is floating-point."""
    return x.detach().requires_grad_(x.is_floating_point())


def _pair_outputs_with_gradients(
    attached: Activations, derivative: Activations | None
) -> tuple[list[Tensor], list[Tensor | None]]:
    """Return the outputs that require a gradient, and the incoming gradient for each."""
    if not isinstance(attached, tuple) or not isinstance(derivative, tuple):
        assert isinstance(attached, Tensor)
        assert not isinstance(derivative, tuple)
        return [attached], [derivative]
    pairs = [pair for pair in zip(differentiable(attached), derivative, strict=True) if pair[0].requires_grad]
    return [each for each, _ in pairs], [each for _, each in pairs]
