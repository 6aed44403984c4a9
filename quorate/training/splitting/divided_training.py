"""A task whose model is divided among workers: names and shapes of the whole, and the units that a worker builds.

Units are the layers of a model in their order: those of `quorate.tasks.units.Units`, which are built one by one, the
modules of a `nn.Sequential`, nested ones included, those of `quorate.tasks.language.pretrained_units`, or what
`quorate.training.splitting.model_graph` finds in another model. The whole model exists on torch's device "meta" only:
it has shapes, but no memory.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import cached_property
from typing import Any, ClassVar, NoReturn, cast

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from quorate.core.errors import RecipeError
from quorate.core.global_generators import seed_temporarily
from quorate.core.layout import Layout
from quorate.core.model_draws import seed_others
from quorate.core.torch_internals import AnyBatchOrInstanceNorm, count_writes
from quorate.tasks.data import to_device
from quorate.tasks.data.placement import move_loss
from quorate.tasks.units import Chain, FoundUnits, Units, build_chain
from quorate.training.call_mode import find_tensors
from quorate.training.frozen_state import UndoneWrites, frozen_parameters
from quorate.training.gradient import Batch, Objective, apply, describe_exception
from quorate.training.initial_weights import load_weights
from quorate.training.losses.loss_weights import LossWeights, Observer, combine_counts
from quorate.training.model_building import build_model
from quorate.training.multiplications import multiplications
from quorate.training.saved_activations import saved_bytes
from quorate.training.splitting.activations import Activations, map_activations
from quorate.training.splitting.model_graph import trace
from quorate.training.task_errors import report_failure
from quorate.training.training import Training
from quorate.training.trial_pass import isolate

META = "meta"
_ANY_OUTPUT = 0.37  # a logit, a probability, and unlike any target


class DividedTraining(Training):
    """A `Training` for a model that is split among workers by units (layers); see `Training` for the arguments."""

    has_common_batches = False

    ranks_overlap: ClassVar[bool] = True
    measured_jointly: ClassVar[bool] = True  # no worker has the whole model
    pretrained_units: FoundUnits | None = None
    """The units of a language model, which the model identifies itself while its weights are loaded."""

    def _build_model(self, device: torch.device | str) -> nn.Module:
        """Build the whole model on the "meta" device, ignoring `device`, and find a pretrained model's units."""
        _require_divisible(self)
        with suppress(Exception), torch.device(META):  # a model that reads its weights from a file can't be made there
            model = self.task.model()
            if not hasattr(model, "find_units"):
                return _move_to_meta(model)
        model = build_model(self.task.model)
        if hasattr(model, "find_units"):
            self.pretrained_units = cast(Any, model).find_units()
        return _move_to_meta(model)

    def move_to(self, device: torch.device | str, *, model_only: bool = False) -> None:
        """Set the device on which model parts are built from now on; the whole model stays on the "meta" device."""
        self._use_device(torch.device(device))
        self.gradient.data = self.train
        self.gradient.objective.loss = move_loss(self.gradient.objective.loss, device)

    def _changing_buffers(self, objective: Objective) -> Collection[str]:
        """Return the names of the buffers that a forward pass in training mode writes to.

        On the device "meta", torch does not write to running statistics.

        Raises:
            RecipeError: if it writes to a frozen parameter.
        """
        found = {
            f"{prefix}.{name}"
            for prefix, module in objective.named_modules()
            if isinstance(module, AnyBatchOrInstanceNorm) and module.training
            for name, _ in module.named_buffers(recurse=False)
        }
        buffers = dict(objective.named_buffers())
        before = {name: count_writes(buffer) for name, buffer in buffers.items()}
        frozen = frozen_parameters(objective.model)
        writes = UndoneWrites(frozen)
        if before.keys() - found or frozen:
            objective.resume_training()
            # A model that can't be followed is refused when its units are looked for.
            with isolate(objective), suppress(Exception), writes:
                apply(objective.model, self._meta_inputs(2))
        if writes.written:
            raise RecipeError(
                f"the model changes its frozen parameter `{min(writes.written)}` in the forward pass, which is not"
                " possible if it is divided among workers",
                'make it a buffer, by `register_buffer`; or name = "synchronous_sgd" in [program]',
            )
        return found | {name for name, buffer in buffers.items() if count_writes(buffer) != before[name]}

    @property
    def _whole(self) -> nn.Module:
        """The whole model, on the "meta" device."""
        return self.gradient.objective.model

    def _meta_inputs(self, samples: int) -> Any:
        """Return example inputs for the given number of samples, as meta tensors."""
        indices = torch.arange(samples) % max(1, len(self.train))
        return to_device(self.train.take(indices, self.rand, ("trial",))[0], META)

    @cached_property
    def units(self) -> Mapping[str, nn.Module]:
        """The units of the whole model in order, by name, on the "meta" device.

        Raises:
            RecipeError: if the model can't be split into units.
        """
        if isinstance(self._whole, Chain):
            return {name: self._whole.get_submodule(name) for name in self._whole.order}
        if self._graph is not None:
            return {name: self._graph.unit(self._whole, name) for name in self._graph.names}
        return dict(_flatten_sequential(self._whole))

    @cached_property
    def _graph(self) -> FoundUnits | None:
        """The units found in a model that is not a plain sequence of layers; None for a sequential model."""
        if isinstance(self._whole, Chain | nn.Sequential):
            return None
        if self.pretrained_units is not None:
            return self.pretrained_units
        trained = {name.removeprefix("model.") for name, _, _ in self.layout.places}
        shared = {name for name, _ in self._whole.named_parameters(remove_duplicate=False)}
        return trace(
            self._whole, self._meta_inputs(2), trained | (shared - {name for name, _ in self._whole.named_parameters()})
        )

    def unit(self, part: Chain, name: str) -> nn.Module:
        """Return the named unit from a model part that `build` has returned."""
        return part.get_submodule(name) if self._graph is None else self._graph.unit(part, name)

    @cached_property
    def unit_of(self) -> Mapping[str, str]:
        """The unit of each parameter and buffer, by its name in the state dict."""
        prefixes = {unit: f"{unit}." if self._graph is None else "" for unit in self.units}
        return {prefixes[unit] + name: unit for unit, module in self.units.items() for name in _state_names(module)}

    @cached_property
    def tied(self) -> Mapping[str, str]:
        """Parameters that are tied to one in an earlier unit, as alias -> original name in the state dict."""
        first, found, owner = dict[int, str](), dict[str, str](), self.unit_of
        for name, parameter in self._whole.named_parameters(remove_duplicate=False):
            original = first.setdefault(id(parameter), name)
            is_loaded = self.pretrained_units is not None and not parameter.requires_grad  # by each worker, for good
            if owner[original] != owner[name] and not is_loaded:
                found[name] = original
        return found

    @cached_property
    def costs(self) -> Mapping[str, float]:
        """The number of multiplications by parameters in each unit's forward pass, per sample."""
        x, found = self._meta_inputs(1), dict[str, float]()
        self._whole.eval()
        for name, unit in self.units.items():
            with _blame_unit(name):
                x, found[name] = multiplications(unit, x)
        return found

    @cached_property
    def saved_bytes(self) -> Mapping[str, float]:
        """The bytes of activations that each unit saves for its backward pass, per sample."""
        x, found = self._meta_inputs(2), dict[str, float]()  # batch normalisation needs two samples
        self.gradient.objective.resume_training()
        for name, unit in self.units.items():
            if found:  # no leaves, which a layer that works in place would refuse
                x = map_activations(lambda each: each.detach().requires_grad_(each.is_floating_point()).clone(), x)
            with _blame_unit(name):
                x, held = saved_bytes(unit, x)
            found[name] = held / 2
        return found

    def outputs_like(self, samples: int) -> Sequence[Activations]:
        """Return each unit's output for a batch of the given size, as meta tensors."""
        if samples not in self._outputs:
            x = self._meta_inputs(samples)
            found = list[Activations]()
            self._whole.eval()
            with isolate(self._whole), torch.no_grad():
                for name, unit in self.units.items():
                    with _blame_unit(name):
                        x = apply(unit, x)
                    several = x if isinstance(x, tuple) and self._graph is not None else (x,)
                    if not all(isinstance(each, Tensor) for each in several):
                        raise RecipeError(
                            f"unit `{name}` of the model returns {type(x).__name__}, but a unit must return one tensor"
                        )
                    found.append(x)
            self._outputs[samples] = found
        return self._outputs[samples]

    @cached_property
    def _outputs(self) -> dict[int, Sequence[Activations]]:
        """A cache of the units' outputs on the "meta" device, by number of samples."""
        return {}

    def build(self, names: Collection[str]) -> Chain:
        """Build the named units with their initial parameters, which don't depend on which other units are built."""
        seed = self.rand.fold("model").seed
        with seed_temporarily(seed, self.device), seed_others(seed):
            if isinstance(self.task.model, Units):
                chain = build_chain(self.task.model.build(names))
            elif self._graph is not None:
                chain = self._graph.part(build_model(self.task.model), names)
            else:
                whole = dict(_flatten_sequential(build_model(self.task.model)))
                chain = build_chain({name: whole[name] for name in names})
                del whole
        if self.task.weights is not None:
            load_weights(chain, self.task.weights, part=True)
        return chain.to(self.device)

    def build_each(self, parts: Iterable[Collection[str]]) -> Iterator[Chain]:
        """Build parts of the model one after the other; see `build`.

        With `quorate.tasks.units.Units`, only one part is in memory, provided that the caller releases the earlier
        parts' parameters.
        """
        parts = [list(part) for part in parts]
        if isinstance(self.task.model, Units):
            yield from map(self.build, parts)
            return
        whole = self.build([name for part in parts for name in part])
        for part in parts:
            if self._graph is None:
                yield build_chain({name: whole.get_submodule(name) for name in part})
            else:
                yield self._graph.part(whole, part)

    def layout_of(self, names: Collection[str]) -> Layout:
        """Return the flat layout of the parameters of the named units."""
        places, offset, buffers = [], 0, 0
        for name, shape, start in self.layout.places:
            if self.unit_of[name.removeprefix("model.")] in names:
                places.append((name, shape, offset))
                offset += shape.numel()
                buffers += shape.numel() * (start >= self.layout.numel - self.layout.buffers)
        unused = self.layout.often_unused.intersection(name for name, _, _ in places)
        return Layout(tuple(places), offset, self.layout.dtype, buffers, often_unused=unused)

    @cached_property
    def loss_weights(self) -> LossWeights:
        """The loss terms that need reweighting, found by running the loss on a constant instead of the model's output.

        Raises:
            RecipeError: if a normaliser depends on the output.
        """
        weights = self.gradient.loss_weights = LossWeights(self.task.loss, self._observe_loss, self.train)
        if any(each.of_outputs for each in weights.terms):
            raise RecipeError(
                "the loss is divided by a number that depends on the model's outputs, which is not possible if the"
                " model is divided among workers",
                'divide by a number that depends only on the targets; or name = "synchronous_sgd" in [program]',
            )
        return weights

    def _observe_loss(self, x: Any, y: Any, observer: Observer | None) -> None:
        """Run the loss on a constant stand-in for the model's output, under an observer that counts its terms."""
        inputs = next(find_tensors(x))
        like = self.outputs_like(len(inputs))[-1]
        with isolate(self.task.loss), seed_temporarily(0, self.device):
            with observer or nullcontext():
                output = map_activations(lambda each: inputs.new_full(each.shape, _ANY_OUTPUT, dtype=each.dtype), like)
                output = map_activations(lambda each: each.requires_grad_(each.is_floating_point()), output)
                loss = self.task.loss(cast(Tensor, output), y)
            if observer is not None:
                observer.finish(loss, output)

    def count(self, parameters: Tensor, batch: Batch, keep: bool = True) -> list[float]:
        """Return the normaliser of each term of the loss for a batch, which does not depend on the parameters."""
        counts = list[list[float]]()
        for indices, stream in self.gradient.divide(batch):
            x, y = self.train.take(indices, batch.rand, stream)
            with report_failure():
                counts.append(self.loss_weights.count(x, y, len(indices)))
        return [sum(each) for each in zip(*counts, strict=True)]

    def with_normalizers(self, batch: Batch) -> Batch:
        """Return the batch with its loss normalisers filled in, unless it has some already or the loss needs none."""
        if batch.normalizers is not None or not self.loss_weights.terms:
            return batch
        whole = self.loss_weights.assumed or combine_counts([self.count(self._initial, batch)], [batch.size])
        return batch._replace(normalizers=whole)

    def buffer_factor(self, batch: Batch) -> float:
        """Return the factor by which a batch's buffer changes are scaled, according to the task's [buffers] setting."""
        return self._buffer_factor(batch)

    def initial(self) -> NoReturn:
        """Always raise `RecipeError`, since no worker holds the initial parameters of the whole model."""
        raise RecipeError("the model is divided among workers, and none has all parameters")


@contextmanager
def _blame_unit(name: str) -> Iterator[None]:
    """Turn an exception in a unit's pass on the "meta" device into a `RecipeError`."""
    try:
        yield
    except Exception as error:
        raise RecipeError(
            f"unit `{name}` of the model failed: {describe_exception(error)}",
            "a model that is divided must run in training and evaluation mode without reading the values of tensors;"
            ' or name = "synchronous_sgd" in [program]',
        ) from error


def _move_to_meta(model: nn.Module) -> nn.Module:
    """Move a model to the "meta" device, keeping tied parameters tied; refuse one with lazy modules."""
    for name, tensor in (*model.named_parameters(), *model.named_buffers()):
        if is_lazy(tensor):
            raise RecipeError(
                f"`{name}` belongs to a lazy module, whose sizes are not known when the model is divided among workers",
                "give the layer its sizes, e.g. `nn.Linear` in place of `nn.LazyLinear`",
            )
    first = dict[int, str]()
    named = list(model.named_parameters(remove_duplicate=False))
    shared = {name: found for name, each in named if (found := first.setdefault(id(each), name)) != name}
    model = model.to(META)
    for name, original in shared.items():
        path, _, last = name.rpartition(".")
        setattr(model.get_submodule(path), last, model.get_parameter(original))
    return model


def _require_divisible(training: Training) -> None:
    """Reject task settings that need the whole model on one worker."""
    task = training.task
    if task.l2:
        raise RecipeError(
            f"the task's `l2` is {task.l2:g}, which may be its default, but this penalty is not possible if a model is"
            " divided among workers",
            f"l2 = 0 in [task], or in your own `Task`; weight_decay = {task.l2:g} in [optimizer] has the same effect"
            " with `sgd` and `adam`",
        )
    refused = (
        (task.distance_correlation, "[distance_correlation]", "leave it out"),
        (task.unfreeze, "[unfreeze]", "leave it out"),
        (task.buffers.name != "average", f"[buffers] `{task.buffers.name}`", 'name = "average"'),
        (task.training.accumulate > 1, "[training] `accumulate`", "leave it out; a pipeline has `micro_batches`"),
        (task.training.checkpoint_activations, "[training] `checkpoint_activations`", "leave it out"),
        (task.training.compile, "[training] `compile`", "leave it out"),
        (task.training.precision != "float32", "[training] `precision`", 'precision = "float32"'),
    )
    for given, what, instead in refused:
        if given:
            raise RecipeError(f"{what} is not possible if a model is divided among workers", instead)


def _flatten_sequential(module: nn.Module, prefix: str = "") -> list[tuple[str, nn.Module]]:
    """Return (dotted name, module) for the layers of nested `nn.Sequential`s, in order."""
    found = list[tuple[str, nn.Module]]()
    for name, child in module.named_children():
        nested = isinstance(child, nn.Sequential) and len(child) > 0
        found += _flatten_sequential(child, f"{prefix}{name}.") if nested else [(prefix + name, child)]
    return found


def _state_names(module: nn.Module) -> list[str]:
    """Return the names of a module's parameters and buffers, including tied duplicates."""
    named = [*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False)]
    return [name for name, _ in named]
