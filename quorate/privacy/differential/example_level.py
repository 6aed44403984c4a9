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
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.func import functional_call, grad, vmap

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.normalizer import compute_normalizer
from quorate.core.precision import widen_dtype
from quorate.core.prng import Rand
from quorate.core.torch_internals import AnyBatchNorm, count_writes
from quorate.privacy.differential.example_loss import ExampleLoss
from quorate.privacy.differential.noise import add_gaussian
from quorate.privacy.differential.randomness import Randomness, uniform
from quorate.tasks import Data, own_loss
from quorate.tasks.data.reading import is_one_row
from quorate.training.call_mode import find_tensors
from quorate.training.gradient import Batch, Gradient, Objective, TaskError, describe_exception
from quorate.training.task_errors import require_finite
from quorate.training.trial_pass import isolate

_MEMORY = 1 << 26  # entries of per-sample gradients at a time
_ACTIVATIONS = 1 << 30  # bytes that the backward pass of some examples needs
_Loss = Callable[[Tensor, Any, Tensor], tuple[Tensor, Tensor]]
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


class _WholeExample(NamedTuple):
    """The batch of one example that can't be joined with others, such as tokens with offsets, or several crops."""

    x: Any
    y: Tensor


def take_examples(data: Data, indices: Tensor, rand: Rand, stream: Sequence[str | int]) -> list[tuple[Any, Tensor]]:
    """Return the inputs and targets of examples, in batches of equal shapes.

    A `collate_fn` receives one example at a time: padding or mixup would let one example change all others.

    Args:
        indices: the examples' positions (b,) in the data.
    """
    if data.in_memory and not data._is_ragged:
        return [data.take(indices, rand, stream)]
    groups = dict[Hashable, list[tuple[Any, Tensor]]]()
    whole = list[tuple[Any, Tensor]]()
    for index in indices.tolist():
        x, y = data.take(torch.tensor([index]), rand, stream)
        if _has_one_row((x, y)):
            groups.setdefault(_shapes((x, y)), []).append((x, y))
        else:
            whole.append(_WholeExample(x, y))
    return [_concatenate(group) for group in groups.values()] + whole


def _has_one_row(value: Any) -> bool:
    """Return whether a batch consists only of tensors (1, ...), in plain tuples and dicts."""
    if isinstance(value, dict):
        return all(map(_has_one_row, value.values()))
    if type(value) is tuple:
        return all(map(_has_one_row, value))
    return is_one_row(value)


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
    return tuple(_concatenate(parts) for parts in zip(*values, strict=True))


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
        # In 16 bits, rounding would let an example change the sum by more than `clip_norm`.
        total = torch.zeros_like(parameters, dtype=widen_dtype(parameters.dtype))
        losses, given = 0.0, parameters.clone()
        objective, count = self.gradient.objective, 0.0
        if objective.no_peek is not None:
            raise RecipeError(
                "distance correlation compares the samples of a batch, but the gradient of each example is clipped by"
                " itself",
                "leave out [distance_correlation]: the noise of DP-SGD also limits what a layer's weights reveal",
            )
        for gradients, summaries, targets in self._iterate_gradients(given, groups):
            if getattr(objective.loss, "normalizer", None) is not None:  # without labels, its loss may be NaN
                empty = [not compute_normalizer(objective.loss, each) for each in targets]
                gradients[empty], summaries[empty] = 0.0, 0.0
            values, weights, limits = summaries.unbind(1)
            widened = gradients.to(total.dtype)
            norms = torch.linalg.vector_norm(widened, dim=1)
            factors = (self.clip_norm * limits.to(norms.dtype) / norms.clamp(min=1e-30)).clamp(max=1.0)
            total += factors @ widened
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
        return losses / count if count else 0.0, total.to(parameters.dtype)

    def _iterate_gradients(
        self, parameters: Tensor, groups: Sequence[tuple[Any, Tensor]]
    ) -> Iterator[tuple[Tensor, Tensor, Sequence[Tensor]]]:
        """Yield the results of `_per_example` and each example's targets, for as many examples as fit into memory."""
        for group in groups:
            x, y = group
            if isinstance(group, _WholeExample):
                gradient, summary = self._differentiate(self._bind_loss(y), parameters, x, y)
                yield gradient[None], summary[None], [y]
            elif len(y):
                piece = max(1, min(_MEMORY // len(parameters), _ACTIVATIONS // self._bytes_of_one(parameters, x, y)))
                for start in range(0, len(y), piece):
                    places = slice(start, start + piece)
                    yield *self._per_example(parameters, _index_inputs(x, places), y[places]), y[places].split(1)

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

    def _bind_loss(self, y: Tensor) -> _Loss:
        """Return the loss function for the batch of one example whose targets have the shape of `y`."""
        objective, layout = self.gradient.objective, self.gradient.layout
        if not objective.training:
            objective.resume_training()
        loss = Objective(objective.model, getattr(objective.loss, "of_example", objective.loss), 0.0)

        labels = y.numel()
        counted = compute_normalizer(own_loss, torch.zeros_like(y), objective.model)
        unused = labels - int(counted) if objective.loss is own_loss and counted is not None else 0

        def example_loss(flat: Tensor, x: Any, y: Tensor) -> tuple[Tensor, Tensor]:
            """Return one example's loss at the given flat parameters, and its summary."""
            observer = ExampleLoss(unused, labels)
            value = functional_call(loss, layout.views(flat), (x, y, observer))
            return value, observer.summarize(value)

        return example_loss

    def _per_example(self, parameters: Tensor, x: Any, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return the per-example gradients (b, d), and each example's `ExampleLoss.summarize` values (b, 3)."""
        loss = self._bind_loss(y[:1])
        of_one = grad(lambda flat, x, y: loss(flat, _index_inputs(x, None), y[None]), has_aux=True)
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
            rows = [slice(place, place + 1) for place in range(len(y))]
            found = [self._differentiate(loss, parameters, _index_inputs(x, row), y[row]) for row in rows]
        gradients, values = zip(*found, strict=True)
        return torch.stack(gradients), torch.stack(values)

    def _differentiate(self, loss: _Loss, parameters: Tensor, x: Any, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return the gradient (d,) and the summary (3,) for the batch of one example, by plain autograd.

        Raises:
            TaskError: If that fails, or the model writes to its own tensors, by which an example could affect others.
        """
        objective = self.gradient.objective
        attributes = [each for module in objective.modules() for each in find_tensors(list(vars(module).values()))]
        versions = [(each, count_writes(each)) for each in attributes if not each.is_inference()]
        buffers = [(each, each.clone()) for each in objective.buffers()]  # some kernels don't count their writes
        flat = parameters.detach().requires_grad_()
        try:
            with torch.enable_grad():
                value, summary = loss(flat, x, y)
                gradient = torch.autograd.grad(value, flat)[0] if value.requires_grad else torch.zeros_like(flat)
        except QuorateError:
            raise
        except Exception as error:
            raise TaskError(
                f"the gradient of each example by itself can't be computed: {describe_exception(error)}",
                "check that example's inputs and label; the model and its loss must also take a batch of one example,"
                " and return one number",
            ) from error
        is_written = any(count_writes(each) != version for each, version in versions)
        if is_written or not all(torch.equal(*pair) for pair in buffers):
            raise TaskError(
                "the gradient of each example by itself can't be computed: the model writes to its own tensors",
                "change no buffer or parameter in `forward`",
            )
        return gradient, summary


def _index_inputs(x: Any, places: slice | int | None) -> Any:
    """Index all tensors of a nested input; None adds a leading dimension of size 1."""
    if isinstance(x, Tensor):
        return x[places]
    if isinstance(x, dict):
        return {name: _index_inputs(each, places) for name, each in x.items()}
    return tuple(_index_inputs(each, places) for each in x)
