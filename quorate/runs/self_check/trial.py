"""The model and the samples of a self-check, and the plain call with which every path is compared."""

from __future__ import annotations

import warnings
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from math import isclose
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.jit import ScriptModule

from quorate.core.layout import Layout
from quorate.core.memory import is_large, release_freed_memory
from quorate.runs.self_check import hidden_state
from quorate.runs.self_check.isolation import IndependentSamples
from quorate.runs.self_check.steps import PlainStep, project
from quorate.tasks import Data
from quorate.training.frozen_state import UndoneWrites
from quorate.training.gradient import Batch, Objective, TaskError
from quorate.training.optimizer import Optimizer
from quorate.training.task_errors import require_finite
from quorate.training.training import Training
from quorate.training.trial_pass import isolate

_DECAY = 1 / 16
"""The fraction by which weight decay shrinks a parameter in the step."""


class ChangedParameter(TaskError):
    """Raised if the forward pass changes a frozen parameter that the run treats as a constant."""


class Trial:
    """The setup for test steps on a few samples, which leave the prepared task unchanged.

    Args:
        training: The prepared task with the whole model, at its initial parameters. The trial uses its module.
        samples: The batch.
        optimizer: The run's optimizer; None if it is not known.
        is_private: Whether the run uses DP-SGD, whose penalty and weight decay would hide a constant factor.
        is_split: Whether the run computes the batch in parts, on one worker or on several.
    """

    def __init__(
        self, training: Training, samples: Data, optimizer: Optimizer | None, *, is_private: bool, is_split: bool
    ) -> None:
        """Set up the self-check's test steps: a float32 copy of the task on `samples`, and an SGD optimizer."""
        self.samples, self.rand = samples, training.rand.fold("self-check")
        self.mode = IndependentSamples()
        self.training, self._objective = training, training.gradient.objective
        settings = training.task.training.model_copy(update={"precision": "float32", "objective": "samples"})
        changes: dict[str, Any] = {"train": samples, "test": samples, "metrics": {}, "unfreeze": {}}
        if is_split:
            changes["distance_correlation"] = {}  # it is defined by the samples that are computed together
        self.task = replace(training.task, training=settings, l2=0.0 if is_private else training.task.l2, **changes)
        self._loss_weights = training.gradient.loss_weights.fork() if is_split else None  # as found on all data
        layout = training.layout
        self._state = [name for name, _, start in layout.places if start >= layout.numel - layout.buffers]
        self.lr = 2.0**4 if layout.dtype == torch.float16 else 2.0**16
        self.decay = _DECAY / self.lr if _has_weight_decay(optimizer) and not is_private else 0.0
        momentum = {} if optimizer is None or optimizer.plain else {"momentum": 0.5}  # of no effect in a first step
        self.optimizer = Optimizer("sgd", {"lr": self.lr, "weight_decay": self.decay, **momentum})
        """An optimizer that takes the same path through the code as the run's."""
        self.outside_state = list[hidden_state.OutsideState]()
        """What the first plain step has shown about state that is not the model's."""

    @property
    def model(self) -> nn.Module:
        """The task's model."""
        return self._objective.model

    @property
    def batch(self) -> Batch:
        """The batch of all of the trial's samples, in order."""
        return Batch(torch.arange(len(self.samples)), len(self.samples), ("forward", 0, 0), self.rand)

    @contextmanager
    def isolate(self, seed: int = 0, *, unpacked: bool = False) -> Iterator[None]:
        """Return a context for a test pass: dropout is off, and all changes to the model are undone afterwards.

        Args:
            unpacked: Whether a model that packs texts computes each text separately.
        """
        if is_large(self.training.initial().nbytes):
            release_freed_memory()  # the tensors of the pass before
        quiet = warnings.catch_warnings(action="ignore")  # the training gives them
        with quiet, isolate(self._objective, seed, self._state), self.mode, torch.enable_grad():
            self._objective.resume_training()
            if unpacked and hasattr(self.model, "forward_plain"):
                vars(self.model)["forward"] = self.model.forward_plain
            yield

    def take_plain_path(self, avoided: str) -> None:
        """Switch off the feature `avoided`, as a run does when `plain` in [self_check] lists it."""
        if avoided == "accumulation":
            self.task = replace(self.task, training=self.task.training.model_copy(update={"accumulate": 1}))
        elif avoided == "packing":
            cast(Any, self.model).use_plain_path()

    def prepare(self, workers: int = 1, parts: int = 1) -> Training:
        """Prepare a task that reuses the same module and splits the samples among `workers`; call it within `isolate`.

        Args:
            parts: The number of parts whose gradients each worker accumulates.
        """
        settings = self.task.training.model_copy(update={"accumulate": parts, "compile": False})
        task = replace(self.task, training=settings)
        module = self.model
        state = self._state

        class SameModule(Training):
            def _build_model(self, device: torch.device | str) -> nn.Module:
                """Return the existing module instead of building a new one."""
                return module

            def _identify_base_model(self, objective: Objective, trained_later: Collection[str]) -> None:
                """Skip the identification of the base model."""
                return

            def _changing_buffers(self, objective: Objective) -> Collection[str]:
                """Return the names of the buffers already known to change in training, without detecting them again."""
                return state

        prepared = SameModule(task, divide_evenly, workers, self.training.rand, self.training.initial().device)
        prepared.gradient.skip_probe()
        if self._loss_weights is not None:
            prepared.gradient.loss_weights = self._loss_weights
        return prepared

    def take_plain_step(self, seed: int = 0, *, perturbed: bool = False, is_first: bool = False) -> PlainStep:
        """Compute `loss(model(x), y).backward()` on the whole batch.

        Args:
            perturbed: Add errors of the size of rounding to the output of each layer.
            is_first: Also look for parameters and state that are not the model's, and set `outside_state`.

        Raises:
            UntrainedOriginal: If the loss depends on the module of which the model is a copy.
            ChangedParameter: If the forward pass changes a parameter that the run takes for a constant.
        """
        layout, initial = self.training.layout, self.training.initial()
        named, views = dict(self._objective.named_parameters()), layout.views(initial)
        trained = {name: each for name, each in named.items() if each.requires_grad}
        constant = {name: each for name, each in named.items() if name not in views}
        before, writes = project_all(trained), UndoneWrites(constant)
        with self.isolate(seed, unpacked=True), writes if constant else nullcontext():
            for name, parameter in trained.items():
                parameter.grad = None
                if name in views and parameter.data_ptr() == views[name].data_ptr():  # the run's, which are read-only
                    parameter.data = parameter.data.clone()
            for layer in self.model.modules() if perturbed else ():
                if not isinstance(layer, ScriptModule):  # it takes no hooks
                    layer.register_forward_hook(partial(_perturb, torch.Generator().manual_seed(0)))
            own = {name: each.data for name, each in trained.items() if name in views}
            try:
                objective = Objective(
                    self.model,
                    self.task.loss,
                    self.task.l2,
                    self.task.distance_correlation,
                    self.task.training.nopeek_statistic,
                )
                attributes = hidden_state.read_attributes(objective)
                checkpoints = self.training.gradient.checkpoints  # without them, the batch may not fit
                with checkpoints.apply(verify=False) if checkpoints else nullcontext():
                    loss = objective(*self.samples.take(self.batch.indices, self.rand))
                require_finite(loss.item())
                if is_first:
                    self.outside_state = hidden_state.check_parameters(loss, objective, self.task.model)
                kept = hidden_state.find_changed(attributes, objective) if is_first else []
                loss.backward()
            finally:
                for name, data in own.items():  # `Embedding(max_norm=...)` writes to its weights
                    if not torch.equal(data, views[name]):
                        data.copy_(views[name])
            gradients = {
                name.removeprefix("model."): None if each.grad is None else project(each.grad)
                for name, each in trained.items()
            }
        if changed := min(writes.written, default="").removeprefix("model."):
            raise ChangedParameter(
                f"the forward pass changes the frozen parameter `{changed}`, which all simulated"
                " workers would share and no checkpoint would hold",
                "make it a buffer, with `register_buffer`",
            )
        dtypes = {each.dtype for each in named.values() if each.is_floating_point() or each.is_complex()}
        epsilon = max(torch.finfo(each).eps for each in dtypes)
        if kept and self._forward_is_stateful():
            self.outside_state.append(hidden_state.describe_state(kept))
        return PlainStep(loss.item(), before, gradients, self.lr, self.decay, epsilon)

    def _forward_is_stateful(self) -> bool:
        """Return whether a second forward pass gives another loss, with the same tensors and random numbers."""
        losses = list[float]()
        with self.isolate(unpacked=True), torch.no_grad(), suppress(Exception):
            for _ in range(2):
                with isolate(self._objective, 0, self._state, keep_attributes=True):
                    losses.append(self._objective(*self.samples.take(self.batch.indices, self.rand)).item())
        return len(losses) == 2 and not isclose(*losses, rel_tol=1e-5)


def _perturb(generator: torch.Generator, layer: nn.Module, inputs: Any, output: Any) -> Any:
    """Add random errors of the size of rounding to a layer's output; a forward hook."""
    if not isinstance(output, Tensor) or not output.is_floating_point() or output.layout != torch.strided:
        return output
    noise = torch.randn(output.shape, generator=generator).to(output)
    return output + output * noise * torch.finfo(output.dtype).eps


def divide_evenly(data: Data, size: int, rand: Any) -> list[Tensor]:
    """Give each worker consecutive samples."""
    return list(torch.arange(len(data)).tensor_split(size))


def project_all(named: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the projections of an objective's tensors, by their names in the model."""
    return {name.removeprefix("model."): project(each) for name, each in named.items()}


def project_flat(layout: Layout, parameters: Tensor) -> dict[str, Tensor]:
    """Return the projection of each parameter in a flat tensor (d,), by its name in the model."""
    return project_all(layout.views(parameters))


def _has_weight_decay(optimizer: Optimizer | None) -> bool:
    """Return whether an optimizer may change a parameter whose gradient is 0."""
    if optimizer is None:
        return False
    return bool(optimizer.settings.get("weight_decay", optimizer.name.lower() not in ("sgd", "adam", "rmsprop")))
