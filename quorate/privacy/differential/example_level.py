"""DP-SGD: every example's gradient is clipped individually, and noise is added to their sum.

This protects each example of a client, while noise on updates protects the client as a whole. The accountant assumes
that examples are drawn by Poisson sampling, so `poisson_batches` draws them so, instead of shuffling them.
Each example is read, collated and passed through model and loss by itself, so that it can't change another's gradient.
For class weights and ignored labels, see `quorate.privacy.differential.example_loss`.

Source: Abadi, Chu, Goodfellow, McMahan, Mironov, Talwar and Zhang, "Deep learning with differential privacy", CCS 2016,
algorithm 1.
"""

from __future__ import annotations

import warnings
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.func import functional_call, grad, vmap

from quorate.core._torch_internals import AnyBatchNorm
from quorate.core.errors import QuorateError, RecipeError
from quorate.core.normalizer import compute_normalizer
from quorate.core.prng import Rand
from quorate.privacy.differential.example_loss import ExampleLoss
from quorate.privacy.differential.noise import add_gaussian
from quorate.privacy.differential.randomness import Randomness, uniform
from quorate.tasks import Data, own_loss
from quorate.training._trial_pass import isolate
from quorate.training.gradient import Batch, Gradient, Objective, TaskError, describe_exception, require_finite

_MEMORY = 1 << 26  # entries of per-sample gradients at a time
_ACTIVATIONS = 1 << 30  # bytes that the backward pass of some examples needs
_bytes = WeakKeyDictionary[Objective, int]()
"""The bytes that one example's backward pass needs, by model; measured once."""


def check_model(model: nn.Module) -> None:
    """Reject a model that DP-SGD can't train: one with batch normalisation, or an embedding with `max_norm`.

    Raises:
        RecipeError: for the first such layer, with a hint on how to replace it.
    """
    for name, module in model.named_modules():
        if isinstance(module, AnyBatchNorm):
            kind, channels = type(module).__name__, module.num_features
            groups = next(groups for groups in (32, 16, 8, 4, 2, 1) if channels % groups == 0)
            raise RecipeError(
                f"`example_clip_norm` needs the gradient of each example by itself, but the model's `{name}` is a"
                f" {kind}, which mixes the examples of a batch",
                f"replace it by torch.nn.GroupNorm({groups}, {channels})",
            )
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm is not None:
            raise RecipeError(
                f"the model's `{name}` has `max_norm`, so that it rescales the rows that examples look up, which"
                " `example_clip_norm` does not limit",
                "leave out `max_norm`",
            )


def take_examples(data: Data, indices: Tensor, rand: Rand, stream: Sequence[str | int]) -> list[tuple[Any, Tensor]]:
    """Return the inputs and targets of examples, in batches of equal shapes.

    A `collate_fn` receives one example at a time: padding or mixup would let one example change all others.

    Args:
        indices: the examples' positions (b,) in the data.

    Raises:
        RecipeError: if one example becomes several samples, each of which would be clipped separately.
    """
    if data.in_memory and not data._is_ragged:
        return [data.take(indices, rand, stream)]
    groups = dict[Hashable, list[tuple[Any, Tensor]]]()
    for index in indices.tolist():
        x, y = data.take(torch.tensor([index]), rand, stream)
        shapes = _shapes((x, y))
        if lengths := {shape[0] if shape else 0 for shape in shapes} - {1}:
            raise RecipeError(
                f"DP-SGD clips the gradient of each example, but example {index} becomes {max(lengths)} samples",
                "let `collate_fn` return tensors whose first dimension is the number of examples",
            )
        groups.setdefault(shapes, []).append((x, y))
    return [_concatenate(group) for group in groups.values()]


def _shapes(value: Any) -> tuple[torch.Size, ...]:
    """Return the shapes of all tensors in a value."""
    if isinstance(value, Tensor):
        return (value.shape,)
    parts = value.values() if isinstance(value, Mapping) else value if isinstance(value, tuple | list) else ()
    return tuple(shape for part in parts for shape in _shapes(part))


def _concatenate(values: Sequence[Any]) -> Any:
    """Join batches of equal structure."""
    first = values[0]
    if isinstance(first, Tensor):
        return torch.cat(list(values))
    if isinstance(first, Mapping):
        return {name: _concatenate([each[name] for each in values]) for name in first}
    if isinstance(first, tuple | list):
        return tuple(_concatenate(parts) for parts in zip(*values, strict=True))
    raise RecipeError(
        f"DP-SGD needs inputs and targets that are tensors, but a batch holds a `{type(first).__name__}`",
        "let `collate_fn` return tensors only",
    )


def poisson_batches(shard: Tensor, steps: int, batch: int, random: Randomness) -> list[Tensor]:
    """Draw `steps` batches by Poisson sampling: each example has probability `batch / n`; some may be empty.

    Args:
        shard: the positions (n,) of the examples.
        batch: expected number of examples of a batch.
    """
    n = len(shard)
    return [shard[torch.from_numpy(np.flatnonzero(uniform(n, random) <= batch / n))] for _ in range(steps)]


@dataclass(frozen=True)
class PrivateGradient:
    """The gradient of DP-SGD, as a function from parameters (d,) and a batch to (loss, gradient (d,)).

    Args:
        gradient: the task's gradient function, which holds its model, loss and data.
        clip_norm: largest norm of the gradient of an example.
        noise_multiplier: standard deviation of the noise, in multiples of `clip_norm`.
        batch: expected number of examples, by which the sum is divided: the actual number would reveal something.
        random: the source of the noise.
    """

    gradient: Gradient
    clip_norm: float
    noise_multiplier: float
    batch: int
    random: Randomness

    @staticmethod
    def prepend_placeholder(batches: Sequence[Tensor]) -> list[Tensor]:
        """Prepend a dummy index to each batch, so that an empty batch is not skipped: it needs noise, too."""
        return [torch.cat([torch.zeros(1, dtype=batch.dtype), batch]) for batch in batches]

    def __call__(self, parameters: Tensor, batch: Batch) -> tuple[float, Tensor]:
        """Return a batch's mean loss, without noise, and its private gradient; its first index is a dummy and ignored.

        Raises:
            TaskError: if the model can't be vectorised, or its loss is not finite.
        """
        groups = take_examples(self.gradient.data, batch.indices[1:], batch.rand, batch.stream)
        return self._compute_for_groups(parameters, groups)

    def compute_for_examples(self, parameters: Tensor, x: Any, y: Tensor) -> tuple[float, Tensor]:
        """Return the mean loss and the clipped, noisy gradient of examples that are given as tensors.

        Args:
            x: inputs (b, ...): a tensor, or several in a tuple or mapping.
            y: labels (b, ...).
        """
        return self._compute_for_groups(parameters, [(x, y)])

    def _compute_for_groups(self, parameters: Tensor, groups: Sequence[tuple[Any, Tensor]]) -> tuple[float, Tensor]:
        """Return the mean loss and the clipped, noisy gradient of one step's examples, given as several batches."""
        total, losses, given = torch.zeros_like(parameters), 0.0, parameters.clone()
        objective, count = self.gradient.objective, 0.0
        if objective.no_peek is not None:
            raise RecipeError(
                "distance correlation compares the samples of a batch, but the gradient of each example is clipped by"
                " itself",
                "leave out [distance_correlation], or `example_clip_norm` in [privacy]",
            )
        for x, y in (group for group in groups if len(group[1])):
            piece = max(1, min(_MEMORY // len(parameters), _ACTIVATIONS // self._bytes_of_one(parameters, x, y)))
            for start in range(0, len(y), piece):
                places = slice(start, start + piece)
                gradients, summaries = self._per_example(given, _index_inputs(x, places), y[places])
                if getattr(objective.loss, "normalizer", None) is not None:  # without labels, its loss may be NaN
                    empty = [not compute_normalizer(objective.loss, each) for each in y[places].split(1)]
                    gradients[empty], summaries[empty] = 0.0, 0.0
                values, weights, limits = summaries.unbind(1)
                norms = torch.linalg.vector_norm(gradients, dim=1)
                factors = (self.clip_norm * limits.to(norms.dtype) / norms.clamp(min=1e-30)).clamp(max=1.0)
                total += factors @ gradients
                losses, count = losses + float(values.contiguous().sum()), count + float(weights.double().sum())
        require_finite(losses)
        if not torch.equal(given.view(torch.uint8), parameters.contiguous().view(torch.uint8)):
            raise RecipeError(
                "the model changes its parameters in the forward pass, which `example_clip_norm` does not limit",
                "compute new tensors in `forward`, and leave the parameters as they are",
            )
        add_gaussian(total, self.noise_multiplier * self.clip_norm, self.random)
        total /= self.batch
        if objective.l2:
            total.add_(parameters, alpha=objective.l2)  # it depends on no example
        return losses / count if count else 0.0, total

    def _bytes_of_one(self, parameters: Tensor, x: Any, y: Tensor) -> int:
        """Return the bytes that one example's backward pass needs; for a language model, it may be 100 MB."""
        objective = self.gradient.objective
        if objective not in _bytes:
            given = {name: each.clone() for name, each in objective.named_buffers()}
            given |= self.gradient.layout.views(parameters.clone().requires_grad_())
            shared = {each.untyped_storage().data_ptr() for each in (*objective.parameters(), *given.values())}
            held = dict[int, int]()

            def note(tensor: Tensor) -> Tensor:
                """Autograd pack hook: record the size of a saved tensor's storage."""
                held[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
                return tensor

            with isolate(objective), saved_tensors_hooks(note, lambda tensor: tensor):
                loss = functional_call(objective, given, (_index_inputs(x, slice(1)), y[:1]))
            _bytes[objective] = max(1, sum(size for place, size in held.items() if place not in shared))
            del loss  # until here, it holds the tensors, so that no two have one place
        return _bytes[objective]

    def _per_example(self, parameters: Tensor, x: Any, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return the per-example gradients (b, d), and each example's `ExampleLoss.summarize` values (b, 3)."""
        objective, layout = self.gradient.objective, self.gradient.layout
        if not objective.training:
            objective.resume_training()
        loss = Objective(objective.model, getattr(objective.loss, "of_example", objective.loss), 0.0)

        labels = y[0].numel()
        counted = compute_normalizer(own_loss, torch.zeros_like(y[:1]), objective.model)
        unused = labels - int(counted) if objective.loss is own_loss and counted is not None else 0

        def example_loss(flat: Tensor, x: Any, y: Tensor) -> tuple[Tensor, Tensor]:
            """Return one example's loss at the given flat parameters, and its summary."""
            observer = ExampleLoss(unused, labels)
            value = functional_call(loss, layout.views(flat), (_index_inputs(x, None), y.unsqueeze(0), observer))
            return value, observer.summarize(value)

        of_one = grad(example_loss, has_aux=True)
        try:
            with self.gradient.rollback.attempt(), warnings.catch_warnings():
                warnings.filterwarnings("ignore", "There is a performance drop")  # attention takes examples one by one
                stacked: tuple[Tensor, Tensor] = vmap(of_one, in_dims=(None, 0, 0), randomness="different")(
                    parameters, x, y
                )
                return stacked
        except RecipeError:
            raise
        except Exception:  # it branches on values, for instance: one example after the other takes longer
            try:
                found = [of_one(parameters, _index_inputs(x, place), y[place]) for place in range(len(y))]
            except QuorateError:
                raise
            except Exception as error:
                raise TaskError(
                    f"the gradient of each example by itself can't be computed: {describe_exception(error)}",
                    "drop `example_clip_norm` in [privacy]",
                ) from error
        gradients, values = zip(*found, strict=True)
        return torch.stack(gradients), torch.stack(values)


def _index_inputs(x: Any, places: slice | int | None) -> Any:
    """Index all tensors of a nested input; None adds a leading dimension of size 1."""
    if isinstance(x, Tensor):
        return x[places]
    if isinstance(x, dict):
        return {name: _index_inputs(each, places) for name, each in x.items()}
    return tuple(_index_inputs(each, places) for each in x)
