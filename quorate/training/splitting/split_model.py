"""Split learning: a model cut between its layers, whose parts different parties run forward and backward.

A pass through all parts is bit-identical to a pass through the whole model, unless the model draws random numbers.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.layout import Layout, copy_to_buffer
from quorate.core.model_draws import seed_part_evaluation
from quorate.tasks.data import to_device
from quorate.training.distance_correlation import DistanceCorrelationLoss
from quorate.training.gradient import Batch, Gradient, TaskError, apply, describe_exception
from quorate.training.multiplications import multiplications
from quorate.training.splitting.model_graph import trace
from quorate.training.task_errors import require_finite
from quorate.training.training import Training
from quorate.training.trial_pass import isolate


@dataclass(frozen=True, eq=False)
class ForwardPass:
    """A forward pass through some layers, whose backward pass is still to come.

    Args:
        output: the detached output, of shape (b, ...).
        attached: the output with its autograd graph.
        penalty: terms of the loss that depend on these layers only; None if there are none.
        parameters: the parameters of these layers, one tensor each.
        x: the input of these layers, if its gradient is needed.
        buffer_changes: the old minus the new values (m,) of the buffers that training changes.
    """

    output: Tensor
    attached: Tensor
    penalty: Tensor | None
    parameters: Sequence[Tensor]
    x: Tensor | None
    buffer_changes: Tensor


@dataclass(frozen=True, eq=False)
class ModelPart:
    """Some consecutive layers of a model, as functions of their own flat parameters and buffers (k,).

    Args:
        gradient: the gradient function of the whole model.
        layers: the layers by name; their parameters' names have that name as a prefix, unless the model was `traced`.
        layout: the flat layout of these layers' parameters.
        starts: the offset of each layout entry in the parameters of the whole model (d,).
        initial: the initial flat parameters (k,) of these layers.
        name: the part's name, which selects its own random stream.
        like: a tensor with the shape of the output for one sample; its values are meaningless.
        share: the part's fraction of the multiplications in a whole forward pass.
        takes_inputs: whether the part takes the batch's inputs, which need no gradient.
        no_peek: the loss that compares the outputs of these layers with the inputs.
    """

    gradient: Gradient
    layers: dict[str, nn.Module]
    layout: Layout
    starts: tuple[int, ...]
    initial: Tensor
    name: str
    like: Tensor
    share: float
    takes_inputs: bool = False
    no_peek: DistanceCorrelationLoss | None = None
    traced: bool = False

    def output_like(self, samples: int) -> Tensor:
        """Return an uninitialised tensor with the shape of the part's output for a batch of the given size."""
        return self.like.new_empty(samples, *self.like.shape[1:])

    def forward(self, parameters: Tensor, x: Any, batch: Batch) -> ForwardPass:
        """Run the part's forward pass in training mode, and keep what the backward pass needs.

        Args:
            x: the output of the previous layers, or the inputs of the batch.

        Raises:
            TaskError: if a layer raises an exception.
        """
        objective = self.gradient.objective
        if not objective.training:
            objective.resume_training()
        views = {name: view.detach().requires_grad_() for name, view in self._parameter_views(parameters).items()}
        buffers = self._buffers(parameters)
        start = x if self.takes_inputs else x.detach().requires_grad_()
        given = x if self.takes_inputs else start.clone()  # a layer may work in place
        try:
            with self.gradient.seed_temporarily(batch._replace(stream=(*batch.stream, self.name)).seed, self.name):
                if self.no_peek is None:
                    output, penalty = self._apply(views | buffers, given), None
                else:
                    output, penalty = self.no_peek.apply(lambda x: self._apply(views | buffers, x), given)
        except QuorateError:
            raise
        except Exception as error:
            raise TaskError(f"the model failed: {describe_exception(error)}") from error
        if objective.l2:
            decay = objective.l2 / 2 * sum((view.square().sum() for view in views.values()), torch.zeros(()))
            penalty = decay if penalty is None else penalty + decay
        before, factor = self.layout.buffer_views(parameters), self.gradient.buffer_factor(batch)
        changes = [(old - buffers[name].to(old.dtype)).reshape(-1) * factor for name, old in before.items()]
        x = None if self.takes_inputs else start
        return ForwardPass(
            output.detach(), output, penalty, list(views.values()), x, torch.cat([parameters.new_empty(0), *changes])
        )

    def _parameter_views(self, parameters: Tensor) -> dict[str, Tensor]:
        """Return views of the parameters by name, without buffers."""
        return self.layout.parameters.views(parameters[: self.layout.numel - self.layout.buffers])

    def _buffers(self, parameters: Tensor) -> dict[str, Tensor]:
        """Return copies of the buffers that training changes, by name, in their own dtypes."""
        found = dict[str, Tensor]()
        for name, view in self.layout.buffer_views(parameters).items():
            found[name] = torch.empty_like(attrgetter(name)(self.gradient.objective))
            copy_to_buffer(found[name], view)
        return found

    @torch.no_grad()
    def outputs(self, parameters: Tensor, x: Tensor, batch: int = 0) -> Tensor:
        """Run the part in evaluation mode, and return its output.

        Args:
            batch: The number of the batch within its evaluation, which seeds the part's random numbers.

        Raises:
            TaskError: if a layer raises an exception.
        """
        self.gradient.objective.eval()
        try:
            with seed_part_evaluation(self.name, batch, parameters.device):
                return self._apply(self._parameter_views(parameters) | self._buffers(parameters), x)  # type: ignore[no-any-return]
        except QuorateError:
            raise
        except Exception as error:
            raise TaskError(f"the model failed on the test data: {describe_exception(error)}") from error

    def differentiable_outputs(self, parameters: Tensor, x: Any) -> Tensor:
        """Return the output in evaluation mode, differentiable in the parameters (k,) and the input (n, ...)."""
        self.gradient.objective.eval()
        views = {
            name: view.clone() for name, view in self._parameter_views(parameters).items()
        }  # layers may work in place
        return self._apply(views | self._buffers(parameters), x.clone() if isinstance(x, Tensor) else x)  # type: ignore[no-any-return]

    def _apply(self, views: dict[str, Tensor], x: Any) -> Any:
        """Run the layers in order, with the given tensors as their parameters and buffers."""
        for name, layer in self.layers.items():
            own = {inside: views[key] for key, inside in self._names[name].items()}
            x = functional_call(layer, own, *_arguments(x))
        return x

    @cached_property
    def _names(self) -> dict[str, dict[str, str]]:
        """For each layer, a mapping from layout names to the names of its parameters and buffers within the layer."""
        return {
            name: {key: inside for key, inside in _local_names(name, layer, self.traced).items() if key in self._places}
            for name, layer in self.layers.items()
        }

    @cached_property
    def _places(self) -> frozenset[str]:
        """The names of the parameters and buffers in this part's layout."""
        return frozenset(name for name, _, _ in self.layout.places)

    def backward(self, done: ForwardPass, derivative: Tensor) -> tuple[Tensor, Tensor | None]:
        """Run the backward pass; return the parameters' gradient (k,), and the input's gradient if it is needed.

        Args:
            derivative: the gradient of the loss with respect to the output.
        """
        results, given = [done.attached], [derivative]
        if done.penalty is not None:
            results.append(done.penalty)
            given.append(torch.ones_like(done.penalty))
        variables = [*done.parameters, *([] if done.x is None else [done.x])]
        found = torch.autograd.grad(results, variables, given, allow_unused=True, materialize_grads=True)
        gradient = torch.cat([*(each.reshape(-1) for each in found[: len(done.parameters)]), done.buffer_changes])
        return gradient, None if done.x is None else found[-1]

    def loss_and_gradient(self, parameters: Tensor, x: Tensor, y: Tensor, batch: Batch) -> tuple[float, Tensor, Tensor]:
        """Run the model's last part with the loss.

        Return the loss, the parameters' gradient (k,) and the gradient of x.

        Raises:
            TaskError: if the loss is not finite, or a layer or the loss raises an exception.
        """
        done = self.forward(parameters, x, batch)
        output = done.output.requires_grad_()
        try:
            loss = self.gradient.objective.loss(output, y)
            (derivative,) = torch.autograd.grad(loss, output)
        except QuorateError:
            raise
        except Exception as error:
            raise TaskError(f"the loss failed: {describe_exception(error)}") from error
        value = loss.item()
        require_finite(value)
        gradient, by_input = self.backward(done, derivative)
        assert by_input is not None
        return value, gradient, by_input


class JoinedParts:
    """Several parts of a model, whose parameters are in one flat tensor (k,), in the order of the whole model.

    Args:
        parts: one or more parts of the model.
    """

    def __init__(self, parts: Sequence[ModelPart]) -> None:
        """Merge the parts' layouts and initial parameters into one flat vector, in the whole model's order."""
        found = [
            (whole, number, own, name, shape)
            for number, part in enumerate(parts)
            for whole, (name, shape, own) in zip(part.starts, part.layout.places, strict=True)
        ]
        places, offset = list[tuple[str, torch.Size, int]](), 0
        self._runs = [list[tuple[int, int, int]]() for _ in parts]  # (place in the part, place here, number of entries)
        for _, number, own, name, shape in sorted(found, key=lambda each: each[0]):
            places.append((name, shape, offset))
            runs = self._runs[number]
            if runs and runs[-1][0] + runs[-1][2] == own and runs[-1][1] + runs[-1][2] == offset:
                runs[-1] = (*runs[-1][:2], runs[-1][2] + shape.numel())
            else:
                runs.append((own, offset, shape.numel()))
            offset += shape.numel()
        self.layout = Layout(
            tuple(places),
            offset,
            parts[0].layout.dtype,
            sum(part.layout.buffers for part in parts),
            first_steps=tuple(step for part in parts for step in part.layout.first_steps),
        )
        self.initial = self.join([part.initial for part in parts])

    def join(self, parts: Sequence[Tensor]) -> Tensor:
        """Merge each part's flat parameters, or gradients, into one tensor (k,) in the whole model's order."""
        joined = parts[0].new_empty(self.layout.numel)
        for part, runs in zip(parts, self._runs, strict=True):
            for own, place, count in runs:
                joined[place : place + count] = part[own : own + count]
        return joined

    def divide(self, joined: Tensor) -> list[Tensor]:
        """Split a joined flat tensor into one tensor per part; the inverse of `join`."""
        return [
            torch.cat([joined[place : place + count] for _, place, count in sorted(runs)])
            if len(runs) > 1
            else joined[runs[0][1] : runs[0][1] + runs[0][2]]
            for runs in self._runs
        ]


def _local_names(name: str, layer: nn.Module, traced: bool) -> dict[str, str]:
    """Map the layout names of a layer's parameters and buffers to their names within the layer."""
    prefix = "model." if traced else f"model.{name}."
    named = *layer.named_parameters(), *layer.named_buffers()
    return {prefix + inside: inside for inside, _ in named}


def _arguments(x: Any) -> tuple[Any, ...]:
    """Convert an input to the positional and keyword arguments of `functional_call`."""
    if isinstance(x, dict):
        return (), x
    return (x if isinstance(x, tuple) else (x,),)


def split_model(training: Training, cut: int, last: int = 0) -> list[ModelPart]:
    """Cut a task's model into its first layers, the middle ones, and optionally the last ones.

    The layers are the model's children if it applies them in order; otherwise they are found by tracing `forward`.

    Args:
        cut: number of layers in the first part.
        last: number of layers in the last part; 0 for two parts instead of three.

    Raises:
        RecipeError: if the model can't be cut there.
    """
    gradient = training.gradient
    gradient.adopt(training.initial())
    gradient.objective.eval()
    layers, traced = find_layers(training)
    if cut + last >= len(layers):
        kept = f"the first {cut} and the last {last}" if last else f"the first {cut}"
        raise RecipeError(f"the model has {len(layers)} layers: without {kept}, none is left", "cut = 1")
    names = list(layers)
    require_separable(training, names[:cut], traced)
    output = training.train.take(torch.arange(1), training.rand, ("trial",))[0]
    parts, bounds = list[ModelPart](), [0, cut, len(layers) - last, *([len(layers)] if last else [])]
    for name, a, b in zip(("first", "middle", "last"), bounds, bounds[1:], strict=False):
        own = {each: layers[each] for each in names[a:b]}
        trained = set().union(*(_local_names(each, layer, traced) for each, layer in own.items()))
        if not any(key in trained for key, _, _ in training.layout.parameters.places):
            raise RecipeError(f"no layer of {', '.join(own)} has a parameter to train", "choose another `cut`")
        parts.append(build_part(training, name, own, output, traced))
        output = parts[-1].like
        if not isinstance(output, Tensor):
            raise RecipeError(
                f"the model can't be cut after `{names[b - 1]}`, as later layers need results of earlier ones, too",
                f"choose another `cut`, among these layers: {', '.join(names)[:500]}",
            )
    parts[0] = replace(parts[0], takes_inputs=True, no_peek=gradient.objective.no_peek)
    return with_shares(parts)


def find_layers(training: Training) -> tuple[dict[str, nn.Module], bool]:
    """Return a model's layers by name, in execution order, and whether the model had to be traced to find them.

    Raises:
        RecipeError: if they can't be found.
    """
    model = training.gradient.objective.model
    if hasattr(model, "find_units"):
        raise RecipeError(
            "split learning can't cut a model of `language_model`", 'name = "pipeline" in [program] divides its blocks'
        )
    children = dict(model.named_children())
    if isinstance(model, nn.Sequential) or _is_plain_sequence(training, model, children):
        return children, False
    x = to_device(training.train.take(torch.arange(2), training.rand, ("trial",))[0], "meta")
    trained = {name.removeprefix("model.") for name, _, _ in training.layout.places}
    graph = trace(copy.deepcopy(model).to("meta"), x, trained)
    return {name: graph.unit(model, name).eval() for name in graph.graphs}, True


def _is_plain_sequence(training: Training, model: nn.Module, layers: Mapping[str, nn.Module]) -> bool:
    """Return whether a model's `forward` just applies its layers one after the other."""
    x = output = training.train.take(torch.arange(1), training.rand, ("trial",))[0]
    inside = {key for name, layer in layers.items() for key in _local_names(name, layer, False)}
    if not all(name in inside for name, _, _ in training.layout.places):
        return False
    with isolate(model), torch.no_grad():
        try:
            for layer in layers.values():
                output = apply(layer, output)
        except Exception:  # they don't fit together
            return False
    with isolate(model), torch.no_grad():
        return isinstance(output, Tensor) and torch.equal(apply(model, x), output)


def build_part(training: Training, name: str, layers: dict[str, nn.Module], x: Any, traced: bool = False) -> ModelPart:
    """Build a `ModelPart` from consecutive layers; its `share` is still an absolute count of multiplications.

    Args:
        layers: the layers by name; at least one has a trainable parameter.
        x: the layers' input for one sample.
        traced: whether the layers are units of a traced model.
    """
    whole, own = (
        training.layout,
        set[str]().union(*(_local_names(each, layer, traced) for each, layer in layers.items())),
    )
    places, starts, offset, buffers = list[tuple[str, torch.Size, int]](), list[int](), 0, 0
    for key, shape, start in whole.places:
        if key in own:
            places.append((key, shape, offset))
            starts.append(start)
            offset += shape.numel()
            buffers += shape.numel() if start >= whole.numel - whole.buffers else 0
    first_steps = tuple((key, step) for key, step in whole.first_steps if key in own)
    layout = Layout(tuple(places), offset, whole.dtype, buffers, first_steps=first_steps)
    pieces = [
        training.initial()[start : start + shape.numel()] for start, (_, shape, _) in zip(starts, places, strict=True)
    ]
    output, cost = _run_and_count(layers, x)
    return ModelPart(
        training.gradient, layers, layout, tuple(starts), torch.cat(pieces), name, output, cost, traced=traced
    )


def with_shares(parts: Sequence[ModelPart]) -> list[ModelPart]:
    """Return the parts with each `share` normalised to a fraction of the model's total multiplications."""
    total = sum(part.share for part in parts)
    return [replace(part, share=part.share / total) for part in parts]


def require_separable(training: Training, first: Sequence[str], traced: bool = False) -> None:
    """Reject a model or task whose parts can't be trained separately, as split learning needs.

    Args:
        first: names of the layers that take the inputs.
        traced: whether they are units of a traced model, which share no parameters.
    """
    gradient = training.gradient
    if gradient.settings.precision != "float32" or gradient.settings.accumulate > 1:
        raise RecipeError("split learning has no mixed precision and no accumulation", "leave out [training]")
    if gradient.settings.compile:
        raise RecipeError("split learning can't compile the model", "leave out `compile`")
    if gradient.settings.checkpoint_activations:
        raise RecipeError("split learning has no activation checkpointing", "leave out `checkpoint_activations`")
    layers = [{id(each) for each in layer.parameters()} for layer in gradient.objective.model.children()]
    if not traced and sum(map(len, layers)) != len(set().union(*layers)):
        raise RecipeError("two layers of the model share parameters, which split learning does not support")
    no_peek = gradient.objective.no_peek
    for name, weight in ({} if no_peek is None else no_peek.weights).items():
        if not any(f"{name}.".startswith(f"{each}.") for each in first):
            raise RecipeError(
                f"[distance_correlation] `{name}` is not among the first layers, whose owner alone has the inputs",
                f'"{first[-1]}" = {weight}',
            )


def _run_and_count(layers: dict[str, nn.Module], x: Any) -> tuple[Tensor, float]:
    """Run layers on one sample, and return their output and the number of multiplications by parameters.

    Raises:
        TaskError: if a layer fails.
    """
    total = 0.0
    for name, layer in layers.items():
        try:
            x, count = multiplications(layer, x)
        except QuorateError:
            raise
        except Exception as error:
            raise TaskError(f"the model's layer `{name}` failed: {describe_exception(error)}") from error
        total += count
    return x, total
