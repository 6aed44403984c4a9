"""The gradient of a task's loss on a batch, as a function from flat parameters to a flat gradient.

It is a pure function: a module that draws random numbers (dropout) does so from the batch's own stream, and buffers
that training changes (running statistics) are entries of the flat tensors; see `quorate.core.layout`.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, NamedTuple, Self, cast

import torch
from torch import Tensor, nn

from quorate.core.errors import QuorateError
from quorate.core.global_generators import Drawn
from quorate.core.layout import Layout, copy_to_buffer
from quorate.core.memory import is_large
from quorate.core.missing_gradients import set_marks
from quorate.core.model_draws import PassSeeding
from quorate.core.prng import Rand
from quorate.core.settings import TrainingSettings
from quorate.core.torch_internals import AnyBatchNorm
from quorate.core.warning_kinds import DataLimit, issue_warning
from quorate.tasks import Data, own_loss
from quorate.tasks.data.finite import first_not_finite
from quorate.tasks.data.samples import TARGETS
from quorate.training.backward import Backward
from quorate.training.call_mode import find_tensors
from quorate.training.distance_correlation import MIN_SAMPLES, DistanceCorrelationLoss
from quorate.training.frozen_state import FrozenSamples, UndoneWrites, frozen_parameters
from quorate.training.losses.loss_weights import LossWeights, Normalizers, Observer, Weighting, combine_counts
from quorate.training.passes import Passes, PassResult, compute_loss
from quorate.training.task_errors import TaskError as TaskError
from quorate.training.task_errors import describe_exception as describe_exception
from quorate.training.task_errors import (
    is_device_mismatch,
    report_failure,
)
from quorate.training.trial_pass import Rollback, isolate

if TYPE_CHECKING:
    from quorate.training.activation_checkpointing import ActivationCheckpoints

_TRIAL = 32  # samples of the pass that finds changing buffers
_KEPT = 1 << 28  # bytes of samples that are kept between counting them and computing their gradient


class Batch(NamedTuple):
    """The samples from which one gradient is computed.

    Args:
        indices: positions (b,) in the training data.
        size: b, the number of samples.
        stream: the names that derive, from `rand`, the random stream for the module's own randomness, such as dropout.
        rand: the run's random stream.
        parts: number of equal micro-batches whose gradients are accumulated, to save memory.
        normalizers: the loss normalisers of the larger batch that this one is a part of, such as all workers' batches
            together; None if it stands alone.
        is_trial: whether the gradient serves only a measurement, so that the model's attributes are restored after it.
    """

    indices: Tensor
    size: int
    stream: tuple[str | int, ...]
    rand: Rand
    parts: int = 1
    normalizers: Normalizers | None = None
    is_trial: bool = False

    @property
    def seed(self) -> int:
        """The seed of torch's random state in the forward pass, if the module is stochastic."""
        return self.rand.fold(*self.stream).seed


class Objective(nn.Module):
    """A model and its loss as one module: (x, y) -> scalar.

    Args:
        distance_correlation: weights by layer; see `quorate.tasks.Task`.
        nopeek_statistic: the statistic that these weights multiply; see `quorate.core.settings.TrainingSettings`.
    """

    precision = "float32"
    """The precision in which the model is trained, and in which a GPU evaluates it."""

    def __init__(
        self,
        model: nn.Module,
        loss: Callable[[Tensor, Tensor], Tensor],
        l2: float,
        distance_correlation: Mapping[str, float] | None = None,
        nopeek_statistic: str = "corrected",
    ) -> None:
        """Combine a model with its loss and penalties, call custom `train` methods, and record all modules' modes."""
        super().__init__()
        self.model = model
        self.loss = loss
        self.l2 = l2
        self.no_peek: DistanceCorrelationLoss | None = None
        if distance_correlation:
            self.no_peek = DistanceCorrelationLoss(model, distance_correlation, nopeek_statistic)
        self._with_own_train = [
            module for module in model.modules() if type(module).train is not nn.Module.train and module.training
        ]
        for module in self._with_own_train:
            module.train()  # which may put frozen parts into evaluation mode, as in the owner's own loop
        self._modes = [(module, module.training) for module in model.modules()]

    def train(self, mode: bool = True) -> Self:
        """Set the mode of the model; a loss that is a module keeps its own, as in a plain loop."""
        self.training = mode
        self.model.train(mode)
        return self

    def resume_training(self) -> None:
        """Restore each module's original train or eval mode; the user may have put frozen parts in evaluation mode."""
        for module in self._with_own_train:
            module.train()
        self.training = True
        for module, mode in self._modes:
            module.training = mode

    def targets(self, y: Any) -> dict[str, Any]:
        """Return the keyword argument that passes the targets to a model that computes its own loss; otherwise {}."""
        if self.loss is not own_loss:
            return {}
        taken = inspect.signature(self.model.forward).parameters
        keyword = next((name for name in TARGETS if name in taken), TARGETS[0])
        return {keyword: y}

    def forward(self, x: Tensor, y: Tensor, observer: Observer | None = None, compiled: Any = None) -> Tensor:
        """Return the mean loss of a batch, with the l2 penalty and the distance correlation.

        Args:
            observer: a context that observes the model and its loss; it may reweight the loss, but not the penalties.
            compiled: the compiled model, which is called in place of the model.
        """
        model = self.model if compiled is None else compiled
        targets = self.targets(y)
        leakage = None
        with observer or nullcontext():
            if self.no_peek is None:
                output = apply(model, x, **targets)
                if not isinstance(output, Tensor):
                    self._reject_torch_loss(output)
            else:
                output, leakage = self.no_peek.apply(partial(apply, self.model, **targets), x)
            value = self.loss(output, y)
        if observer is not None:
            value = observer.finish(value, output)
        if leakage is not None:
            value = value + leakage
        if self.l2:
            value = value + self.l2 / 2 * sum(parameter.square().sum() for parameter in self.model.parameters())
        return value

    def _reject_torch_loss(self, output: Any) -> None:
        """Raise an error if the loss is a torch function, since that can't take the model's non-tensor output."""
        if getattr(self.loss, "__module__", "") == nn.functional.__name__:
            raise TaskError(
                f"the model returns a `{type(output).__name__}`, but `{self.loss.__name__}` takes a tensor",
                '`loss = "output.loss"` in [task] for the loss that the model computes, or a function of your own',
            )


def apply(model: nn.Module, x: Any, **named: Any) -> Any:
    """Call a model on an input that is one tensor, a tuple of positional arguments, or a mapping of keywords.

    Args:
        named: further keyword arguments.
    """
    if isinstance(x, Mapping):
        return model(**x, **named)
    if isinstance(x, tuple):
        return model(*x, **named)
    return model(x, **named)


class Gradient:
    """Map (parameters (d,), batch) to (loss, gradient (d,)).

    Args:
        objective: the model and its loss; every call overwrites its parameters.
        layout: the flat layout of `objective`.
        data: the training data, which batches index.
        settings: how gradients are computed.
        buffer_factor: the factor that scales a batch's buffer changes: a number, or a function of the batch; None: 1.
    """

    waits_for_device = True
    """Whether a call returns only after the device has computed; it does, since it reads the loss."""
    is_lenient = False
    """Whether training goes on after a late change of a buffer or of the labels' number, as before version 0.10."""

    def __init__(
        self,
        objective: Objective,
        layout: Layout,
        data: Data,
        settings: TrainingSettings | None = None,
        buffer_factor: Callable[[Batch], float] | float | None = None,
    ) -> None:
        """Bind the objective's parameters and buffers to the flat layout, and set up the backward pass."""
        self.objective = objective
        self.layout = layout
        self.data = data
        self.settings = settings or TrainingSettings()
        self.buffer_factors = 1.0 if buffer_factor is None else buffer_factor
        named: dict[str, Tensor] = {**dict(objective.named_buffers()), **dict(objective.named_parameters())}
        trained = len(layout.parameters.places)
        self._parameters = [named[name] for name, _, _ in layout.places[:trained]]
        self._buffers = {name: named[name] for name, _, _ in layout.places[trained:]}
        self._buffer_owners = _list_buffer_owners(objective, self._buffers)
        self._trained = {name: cast(nn.Parameter, named[name]) for name, _, _ in layout.places[:trained]}
        self._backward_pass = Backward(layout, self._trained)
        placed = {name for name, _, _ in layout.places}
        self._frozen = FrozenSamples(frozen_parameters(objective, placed))
        self._constant_buffers = FrozenSamples(
            {name: each for name, each in objective.named_buffers() if name not in placed and not each.is_quantized}
        )
        self.checkpoints: ActivationCheckpoints | None = None
        """The modules whose activations are computed again in the backward pass, if there are any."""
        chosen = self.settings.checkpoint_activations
        if chosen is not False and chosen:
            from quorate.training import activation_checkpointing

            changing = [name.removeprefix("model.") for name in self._buffers]
            self.checkpoints = activation_checkpointing.ActivationCheckpoints(objective.model, chosen, changing)
        self._passes = Passes(objective, self.settings, self._backward_pass, self.checkpoints)
        objective.precision = self.settings.precision
        self.loss_weights = LossWeights(
            objective.loss, partial(_observe, objective, tuple(self._buffers), self.settings), data
        )
        """The terms of the loss that need weights where a batch is divided."""
        self._taken = dict[tuple[str | int, ...], tuple[Tensor, Any, Any]]()
        self._adopted: Tensor | None = None
        self._address = 0  # of the first adopted parameter
        self._buffer_views = dict[str, Tensor]()  # of the adopted parameters
        self._probed = False
        self._is_isolated = False
        self.rollback = Rollback(objective)
        """Restores the attributes of the model and its loss after a pass that is discarded or repeated."""
        self.stochastic = False
        """Whether the module draws random numbers; known after `probe`."""
        self._seeding = PassSeeding()

    def __call__(self, parameters: Tensor, batch: Batch) -> tuple[float, Tensor]:
        """Compute loss and gradient on one batch.

        Raises:
            TaskError: if the loss is not a finite scalar with a gradient, or the model or loss raises an exception.
        """
        if not batch.is_trial:
            return self._compute_seeded(parameters, batch)
        self._prepare(parameters, batch)
        with self.rollback.discard():
            return self._compute_seeded(parameters, batch)

    def _compute_seeded(self, parameters: Tensor, batch: Batch) -> tuple[float, Tensor]:
        """Compute loss and gradient, with the batch's random numbers if the module draws any."""
        if not self._probed:
            return self._compute_first(parameters, batch)
        if not self.stochastic:
            return self._compute(parameters, batch)[:2]
        with self.seed_temporarily(batch.seed):
            return self._compute(parameters, batch)[:2]

    def _compute_first(self, parameters: Tensor, batch: Batch) -> tuple[float, Tensor]:
        """Compute the first gradient, and do the checks of `probe` in the same pass to save an extra one."""
        buffers = self._copy_constant_buffers()
        with self.seed_temporarily(batch.seed) as drawn:
            loss, gradient, unused = self._compute(parameters, batch)
            self.stochastic = drawn()
        self._require_unchanged(buffers)
        if unused:  # the model may write to them
            self.probe(parameters, batch)
        self._probed = True
        return loss, gradient

    def descend(self, parameters: Tensor, batch: Batch, lr: float, decay: float = 0.0) -> float:
        """Do one step of plain SGD on one batch, in place, and return the loss.

        The result is bit-identical to applying an `Update`, but the gradient is never concatenated into one tensor.

        Args:
            decay: the weight decay.

        Raises:
            TaskError: in the same cases as `__call__`; the parameters are then unchanged.
        """
        self.probe(parameters, batch)
        with ExitStack() as stack:
            if self.stochastic:
                stack.enter_context(self.seed_temporarily(batch.seed))
            loss, pieces, unused = self._pieces_and_unused(parameters, batch)
        views = parameters.split([each.numel() for each in pieces])
        trained = len(self._parameters)
        for place, (view, piece) in enumerate(zip(views, pieces, strict=True)):
            if place >= trained:
                view -= piece
            elif self.layout.places[place][0] in unused:
                continue
            elif decay:
                view.add_(piece.add(view, alpha=decay), alpha=-lr)
            else:
                view.add_(piece, alpha=-lr)
        return loss

    def seed_temporarily(self, seed: int, kind: str = "gradient") -> AbstractContextManager[Drawn]:
        """Return a context that seeds the global generators for the model's device, and restores them on exit.

        Args:
            kind: a name for the code that runs within the context, if that is not the whole model with its loss.
        """
        return self._seeding.seed(kind, seed, self._parameters[0].device)

    @contextmanager
    def isolate(self, parameters: Tensor, seed: int = 0) -> Iterator[None]:
        """Return a context for trial passes at parameters (d,), which change neither these nor the model or loss."""
        self.adopt(parameters)  # before the isolation, which would keep the module's earlier parameters in memory
        was_isolated = self._is_isolated
        self._is_isolated = True
        try:
            with isolate(self.objective, seed, self._buffers):
                yield
        finally:
            self._is_isolated = was_isolated

    def probe(self, parameters: Tensor, batch: Batch) -> None:
        """Run a one-time trial pass to find out whether the module draws random numbers.

        Raises:
            TaskError: if it changes a buffer that did not change in the trial pass of `changing_buffers`, or a
                parameter that the optimizer would change, too.
        """
        if self._probed:
            return
        buffers = self._copy_constant_buffers()
        with self.isolate(parameters), self.seed_temporarily(batch.seed) as drawn:
            with UndoneWrites(self._trained) as writes:
                _, _, unused = self._pieces_and_unused(parameters, batch)
            self.stochastic = drawn()
            self._require_unchanged(buffers)
        untrained = writes.written & unused
        if untrained:
            raise TaskError(
                f"the model changes its parameter `{min(untrained).removeprefix('model.')}` in the forward pass, and"
                " does not train it, but it has `requires_grad`",
                "call `requires_grad_(False)` on it where the model is made",
            )
        self._probed = True

    def _copy_constant_buffers(self) -> dict[str, Tensor]:
        """Return clones of the buffers that are not part of the flat parameter vector, by name."""
        return {name: each.clone() for name, each in self.objective.named_buffers() if name not in self._buffers}

    def _require_unchanged(self, buffers: Mapping[str, Tensor]) -> None:
        """Raise a `TaskError` if a buffer that was assumed to be constant differs from its saved copy."""
        for name, buffer in self.objective.named_buffers():
            if name in self._buffers:
                continue
            if name not in buffers:
                raise _reshaped_buffer_error(name)
            if not torch.equal(buffers[name], buffer):
                raise _irregular_buffer_error(name)

    def count(self, parameters: Tensor, batch: Batch, *, keep: bool = False) -> list[float]:
        """Return the normaliser of each of `loss_weights.terms` for a batch; see `combine_counts`.

        Args:
            keep: whether to cache the batch's samples because its gradient is computed next.

        Raises:
            TaskError: if the model or its loss raises an exception.
        """
        weights = self.loss_weights
        counts = list[list[float]]()
        kept = 0
        with ExitStack() as stack:
            if weights.need_forward:
                self._prepare(parameters, batch)
                stack.enter_context(self.rollback.discard())
                stack.enter_context(self.seed_temporarily(batch.seed, "count"))  # it may draw its mask
            for indices, stream in self.divide(batch):
                x, y = self._load_samples(indices, batch.rand, stream)
                kept += sum(each.nbytes for each in find_tensors((x, y)))
                if keep and kept <= _KEPT and not self.data.in_memory and not weights.need_forward:
                    self._taken[stream] = indices, x, y
                with report_failure():
                    counts.append(weights.count(x, y, len(indices), self._loss))
        return [sum(each) for each in zip(*counts, strict=True)]

    def normalize(self, parameters: Tensor, batches: Sequence[Batch], *, keep: bool = False) -> Normalizers | None:
        """Compute the loss normalisers of several batches taken together; None if the loss needs none."""
        if not self.loss_weights.terms:
            return None
        counts = [self.count(parameters, each, keep=keep) for each in batches]
        return combine_counts(counts, [len(each.indices) for each in batches])

    def skip_probe(self) -> None:
        """Skip `probe` and treat the module as deterministic; for callers that seed the generators themselves."""
        self._probed = True

    def adopt(self, parameters: Tensor) -> None:
        """Make the module's parameters views of a flat tensor (d,), which is not copied."""
        # The end of an isolation gives the module its earlier parameters back.
        if parameters is not self._adopted or self._parameters[0].data_ptr() != self._address:
            for parameter, view in zip(self._parameters, self.layout.views(parameters).values(), strict=False):
                parameter.data = view
            self._adopted = parameters
            self._address = self._parameters[0].data_ptr()
            self._buffer_views = self.layout.buffer_views(parameters)
        self._reattach_buffers()
        for name, view in self._buffer_views.items():
            copy_to_buffer(self._buffers[name], view)

    def _reattach_buffers(self) -> None:
        """Where a pass has assigned a new tensor to a buffer, move its values into the buffer's original tensor."""
        for name, owner, attribute in self._buffer_owners:
            original = self._buffers[name]
            assigned = getattr(owner, attribute)
            if assigned is original:
                continue
            if assigned is None or assigned.shape != original.shape:
                raise _reshaped_buffer_error(name)
            original.copy_(assigned.detach())
            setattr(owner, attribute, original)

    @property
    def sequential(self) -> str | None:
        """The reason why several workers' gradients can't be vectorised in one pass; None if no reason is known."""
        if self.layout.buffers:
            return "the model has running statistics"
        if not self.data.in_memory:
            return "samples are read one by one"
        if self.data._is_ragged:
            return "batches differ in length"
        if self.settings.accumulate > 1:
            return "gradients are accumulated"
        if self.settings.precision != "float32":
            return "the precision is mixed"
        if self.settings.compile:
            return "the model is compiled"
        if self.checkpoints is not None:
            return "activations are checkpointed"
        if self.layout.first_steps:
            return "layers are unfrozen at a later step"
        if self.objective.no_peek is not None:
            return "distance correlation compares the samples of a batch"
        if self.stochastic:
            return "the model draws random numbers"
        return self._backward_pass.sequential

    def _compute(self, parameters: Tensor, batch: Batch) -> tuple[float, Tensor, frozenset[str]]:
        """Return the loss, the gradient (d,), and the names of the parameters without a gradient."""
        # With float16, a pass is repeated after an overflow, and must not have been added then.
        if is_large(parameters.nbytes) and self.settings.precision != "float16" and self._backward_pass.may_add:
            gradient = parameters.new_empty(self.layout.numel)
            with self._backward_pass.add_into(gradient):
                loss, pieces, unused = self._pieces_and_unused(parameters, batch)
            if self.layout.buffers:
                gradient[-self.layout.buffers :] = torch.cat(pieces[len(self._parameters) :])
        else:
            loss, pieces, unused = self._pieces_and_unused(parameters, batch)
            gradient = torch.cat(pieces)
        return loss, set_marks(self.layout, gradient, unused), unused

    def _pieces_and_unused(self, parameters: Tensor, batch: Batch) -> tuple[float, list[Tensor], frozenset[str]]:
        """Return the loss, one flat gradient per layout entry, and the names of the parameters without a gradient."""
        self._backward_pass.begin_batch()
        loss, pieces = self._compute_pieces(parameters, batch)
        return loss, pieces, self._backward_pass.end_batch(parameters)

    def _prepare(self, parameters: Tensor, batch: Batch) -> None:
        """Make the module ready for a forward pass in training mode."""
        self.adopt(parameters)
        if self.layout.first_steps:
            self._freeze(int(batch.stream[-1]))
        if not self.objective.training:
            self.objective.resume_training()

    def _compute_pieces(self, parameters: Tensor, batch: Batch) -> tuple[float, list[Tensor]]:
        """Return a batch's loss, and its gradient as one flat tensor for each parameter and buffer of the layout."""
        self._prepare(parameters, batch)
        frozen = self._frozen.read()
        constants = self._constant_buffers.read()
        whole = batch.normalizers
        if whole is None and len(self.divide(batch)) > 1:
            whole = self.loss_weights.assumed or self.normalize(parameters, [batch], keep=True)
        if whole is None:
            total, gradients = self._accumulate_unweighted(parameters, batch)
        else:
            total, gradients = self._accumulate_weighted(parameters, batch, whole)
        if constants and self._probed and not self._is_isolated:
            self._check_constant_buffers(constants)
        name = self._frozen.find_changed(frozen)
        if name is not None:
            raise TaskError(
                f"the model changes its frozen parameter `{name.removeprefix('model.')}` in some steps only, or outside"
                " the forward pass, so that it would differ between workers",
                "write to it in every forward pass in training mode, e.g. by `lerp_` with a weight that is mostly 0",
            )
        return total, [*gradients, *self._buffer_changes(parameters, batch)]

    def _check_constant_buffers(self, before: Sequence[Tensor]) -> None:
        """Refuse a buffer that was constant in the first pass, and has changed in a later one."""
        name = self._constant_buffers.find_changed(before)
        if name is None:
            return
        if not self.is_lenient:
            raise _irregular_buffer_error(name)
        self._constant_buffers = FrozenSamples({})
        text = (
            f"the model changes its buffer `{name.removeprefix('model.')}`, but did not in its first pass, so workers"
            " don't average it and no checkpoint holds it; change it in every forward pass in training mode"
        )
        issue_warning(DataLimit(text), stacklevel=2)

    def _accumulate_unweighted(self, parameters: Tensor, batch: Batch) -> tuple[float, list[Tensor]]:
        """Return the loss and gradients of a batch that needs normalisers only if a loss term has no labels in it."""
        try:
            return self._accumulate(parameters, batch, None)[:2]
        except TaskError as error:  # the mean over no labels is NaN
            whole = self._normalizers_if_empty(parameters, batch)
            if whole is None:
                raise
            try:
                return self._accumulate_weighted(parameters, batch, whole)
            except TaskError:  # that was not the cause
                raise error from error.__cause__

    def _accumulate_weighted(self, parameters: Tensor, batch: Batch, whole: Normalizers) -> tuple[float, list[Tensor]]:
        """Return the loss and gradients of a batch with normalisers; count these if assumed ones prove wrong."""
        with self.rollback.attempt() as undo:
            total, gradients, is_neutral = self._accumulate(parameters, batch, whole)
            if whole.assumed and not is_neutral and batch.normalizers is None:
                undo()
                whole = combine_counts([self.count(parameters, batch, keep=True)], [len(batch.indices)])
                total, gradients, _ = self._accumulate(parameters, batch, whole)
        if not self._is_isolated:
            # Only all workers together could count the labels of this step.
            if whole.assumed and not is_neutral and not self.is_lenient:
                raise TaskError(
                    "a sample has another number of labels than those that were read before the run, so its step would"
                    " not have one machine's gradient",
                    "to have the labels counted in every step, give the loss a function from the targets to their"
                    " number, as in `loss.normalizer = lambda y: (y != -100).sum()`",
                )
            self.loss_weights.warn(whole)
        return total, gradients

    def _normalizers_if_empty(self, parameters: Tensor, batch: Batch) -> Normalizers | None:
        """Return a batch's normalisers if one of them is 0, i.e. a loss term has no labels; otherwise None."""
        try:
            whole = self.normalize(parameters, [batch])
        except TaskError:
            return None
        if whole is None or not any(self.loss_weights.are_empty(whole)):
            return None
        return whole

    def _accumulate(
        self, parameters: Tensor, batch: Batch, whole: Normalizers | None
    ) -> tuple[float, list[Tensor], bool]:
        """Accumulate loss and gradients over a batch's micro-batches; also return whether no term was reweighted."""
        if whole is not None:
            self.adopt(parameters)  # counting may have changed buffers
        parts = self.divide(batch)
        total = 0.0
        gradients = list[Tensor]()
        is_neutral = True
        self._backward_pass.begin_sum()
        for indices, stream in parts:
            share = 1.0
            if len(parts) > 1:
                share = len(indices) / len(batch.indices)
            x, y = self._load_samples(indices, batch.rand, stream)
            weighting = None
            if whole is not None:
                weighting = Weighting(self.loss_weights.terms, y, len(indices), whole)
            run = partial(self._passes.run, x, y, weighting, share=share, is_trial=batch.is_trial or self._is_isolated)
            try:
                value, found, _ = self._backward(run)
            except TaskError as error:
                raise _blame_non_finite_sample(error, x, y, indices) from error.__cause__
            total += value * share
            if weighting is not None and not weighting.is_neutral:
                is_neutral = False
            if not gradients or self._backward_pass.is_adding:
                gradients = found
            else:
                gradients = [each + new for each, new in zip(gradients, found, strict=True)]
        return total, gradients, is_neutral

    def _freeze(self, step: int) -> None:
        """Freeze the parameters that are not trained yet in a step, and unfreeze all others, as a script would."""
        frozen = self.layout.at(step).frozen or ()
        for parameter, (name, _, _) in zip(self._parameters, self.layout.places, strict=False):
            parameter.requires_grad = name not in frozen

    @cached_property
    def _smallest_batch(self) -> int:
        """The smallest batch size with which the model can train; at most `MIN_SAMPLES`."""
        return smallest_batch(self.objective, self.data, Rand(0))

    def divide(self, batch: Batch) -> list[tuple[Tensor, tuple[str | int, ...]]]:
        """Split a batch into micro-batches for gradient accumulation; return each one's indices and random stream.

        A short batch gets fewer parts if they would be too small for the model.
        """
        count = max(self.settings.accumulate, batch.parts)
        if count > 1 and len(batch.indices) < count * MIN_SAMPLES:
            count = min(count, len(batch.indices) // self._smallest_batch)
        parts = self._divide_texts(batch.indices.tensor_split(count) if count > 1 else [batch.indices])
        if len(parts) == 1:
            return [(batch.indices, batch.stream)]
        return [(indices, (*batch.stream, "part", number)) for number, indices in enumerate(parts)]

    def _divide_texts(self, parts: Sequence[Tensor]) -> Sequence[Tensor]:
        """Divide micro-batches of texts by length; not on a GPU, where small passes take as long as large ones."""
        data = self.data
        if not data._is_ragged or data.device.type != "cpu":
            return parts
        if self.layout.buffers or self.objective.no_peek is not None:  # these depend on the whole batch
            return parts
        from quorate.tasks.data.token_rows import TokenRows
        from quorate.training.length_groups import divide_by_length  # which only texts need

        assert isinstance(data, TokenRows)
        return [group for part in parts for group in divide_by_length(part, data.texts.lengths, self._pass_cost)]

    @cached_property
    def _pass_cost(self) -> float:
        from quorate.training.length_groups import estimate_pass_cost

        return estimate_pass_cost(self.objective.model)

    def expect(self, batch: Batch) -> None:
        """Prefetch the samples of a batch that will be needed soon."""
        for indices, stream in self.divide(batch):
            self.data.expect(indices, batch.rand, stream)

    def _load_samples(self, indices: Tensor, rand: Rand, stream: tuple[str | int, ...]) -> tuple[Any, Any]:
        """Return the inputs and targets of samples, from the cache that `count` fills or from the training data."""
        kept = self._taken.pop(stream, None)
        if kept is not None and torch.equal(kept[0], indices):
            return kept[1:]
        try:
            return self.data.take(indices, rand, stream)
        except QuorateError:
            raise
        except Exception as error:
            raise TaskError(f"reading the training data failed: {describe_exception(error)}") from error

    def _backward(self, run: Callable[..., PassResult]) -> PassResult:
        """Run the passes of a micro-batch; with float16, retry after an overflow."""
        if self.settings.precision != "float16":
            return run()
        self._reattach_buffers()
        held = [*self.objective.buffers(), *self._buffers.values()]
        buffers = [buffer.clone() for buffer in held]
        scale = self.settings.loss_scale
        while True:
            with self.rollback.attempt() as undo:
                result = run(scale=scale)
                if scale < 1 or not result.has_overflow:
                    return result
                undo()
            scale /= 2
            self._reattach_buffers()
            for buffer, before in zip(held, buffers, strict=True):
                buffer.copy_(before)

    def _loss(self, x: Any, y: Any, observer: Observer | None = None) -> Any:
        """Run the model and its loss on a batch, in the configured precision."""
        return compute_loss(self.objective, self.settings.precision, x, y, observer)

    def buffer_factor(self, batch: Batch) -> float:
        """Return the factor by which a batch's buffer changes are scaled."""
        if callable(self.buffer_factors):
            return self.buffer_factors(batch)
        return self.buffer_factors

    def _buffer_changes(self, parameters: Tensor, batch: Batch) -> list[Tensor]:
        """Return each buffer's old value minus its new value, flattened.

        An optimizer subtracts this change unscaled.
        """
        if not self._buffers:
            return []
        self._reattach_buffers()
        views = self._buffer_views
        if parameters is not self._adopted:
            views = self.layout.buffer_views(parameters)
        factor = self.buffer_factor(batch)
        changes = [(views[name] - buffer.to(parameters.dtype)).reshape(-1) for name, buffer in self._buffers.items()]
        if factor == 1:
            return changes
        return [change * factor for change in changes]


def _list_buffer_owners(objective: Objective, names: Collection[str]) -> list[tuple[str, nn.Module, str]]:
    """Return the full name, the module and the attribute of each of the named buffers."""
    return [
        (f"{prefix}.{attribute}", module, attribute)
        for prefix, module in objective.named_modules()
        for attribute, _ in module.named_buffers(recurse=False)
        if f"{prefix}.{attribute}" in names
    ]


def _irregular_buffer_error(name: str) -> TaskError:
    """Return the error for a changed buffer that the trial pass took for a constant."""
    return TaskError(
        f"the model changes its buffer `{name.removeprefix('model.')}` on some batches only, so that it would differ"
        " between workers",
        "change it in every forward pass in training mode, or keep it outside the module",
    )


def _reshaped_buffer_error(name: str) -> TaskError:
    """Return the error for a buffer that can't have a fixed place in the flat parameters."""
    return TaskError(
        f"the forward pass creates the buffer `{name.removeprefix('model.')}`, or changes its shape",
        "register it with its final shape in `__init__`; or keep a cache in a plain attribute",
    )


def _observe(
    objective: Objective,
    changing: Collection[str],
    settings: TrainingSettings,
    x: Any,
    y: Any,
    observer: Observer | None,
) -> None:
    """Compute the loss under an observer, in a trial pass."""
    if not objective.training:
        objective.resume_training()
    with isolate(objective, changing=changing):
        compute_loss(objective, settings.precision, x, y, observer)


def changing_buffers(objective: Objective, data: Data, rand: Rand, *, has_tokens: bool = False) -> frozenset[str]:
    """Return the names of the buffers and frozen parameters that a forward pass in training mode changes.

    The module stays as it is.

    Args:
        has_tokens: whether samples are token sequences; then the trial uses only two, since more take much memory.
    """
    has_buffers = any(True for _ in objective.buffers())
    if not has_buffers and not frozen_parameters(objective):
        return frozenset()
    samples = 2
    if has_buffers and not has_tokens:
        samples = _TRIAL
    # If the pass fails, the error is raised again by the first gradient, with its place.
    return _trial_pass(objective, data, rand, samples) or frozenset()


def smallest_batch(objective: Objective, data: Data, rand: Rand) -> int:
    """Return the smallest batch size with which the model can train; the module is unchanged.

    It is 2 for batch normalisation of vectors: one sample has no variance, and torch refuses it. It is 4 for distance
    correlation.
    """
    if objective.no_peek is not None:
        return MIN_SAMPLES
    if not any(isinstance(each, AnyBatchNorm) for each in objective.modules()) or len(data) < 2:
        return 1
    if _trial_pass(objective, data, rand, 1) is not None:
        return 1
    if _trial_pass(objective, data, rand, 2) is None:  # it fails for another reason
        return 1
    return 2


def _trial_pass(objective: Objective, data: Data, rand: Rand, samples: int) -> frozenset[str] | None:
    """Run a trial forward pass, undo it, and return the buffers and frozen parameters it changed; None on failure."""
    before = {name: buffer.clone() for name, buffer in objective.named_buffers()}
    frozen = frozen_parameters(objective)
    objective.resume_training()
    with isolate(objective, rand.seed), torch.no_grad():
        try:
            x, y = data.take(torch.arange(min(len(data), samples)), rand, ("trial",))
            with UndoneWrites(dict(objective.named_parameters())) as writes:
                output = apply(objective.model, x)
                if any(name.startswith("loss.") for name in (*before, *frozen)):
                    _try_loss(objective, output, y)
            after = dict(objective.named_buffers())
            changed = {name for name, buffer in before.items() if not torch.equal(buffer, after[name])}
        except Exception as error:
            if is_device_mismatch(error):  # the model names a GPU, and runs only once it is there
                return _list_running_statistics(objective)
            return None
    return frozenset(changed | (writes.written & frozen.keys()))


def _list_running_statistics(objective: Objective) -> frozenset[str]:
    """Return the names of the buffers of batch normalisation layers in training mode."""
    layers = {
        name: each for name, each in objective.named_modules() if isinstance(each, AnyBatchNorm) and each.training
    }
    return frozenset(name for prefix, layer in layers.items() for name, _ in layer.named_buffers(prefix))


def _try_loss(objective: Objective, output: Any, y: Any) -> None:
    """Call the loss as a training step would, on an output that was computed without gradients."""
    with contextlib.suppress(Exception), torch.enable_grad():  # the first gradient reports a failure
        if isinstance(output, Tensor):
            output = output.detach().requires_grad_().clone()
        objective.loss(output, y)


def _blame_non_finite_sample(error: TaskError, x: Any, y: Any, indices: Tensor) -> TaskError:
    """Extend an error by the index of a non-finite sample in the batch; return it unchanged if there is none."""
    found = first_not_finite((x, y))
    if found is None:
        return error
    return TaskError(
        f"sample {int(indices[found[0]])} of the training data, counted from 0, has {found[1]}; {error.problem}",
        "replace missing values, or leave the sample out",
    )._declare_public(
        "a sample of the training data holds NaN or infinity", remedy="replace missing values, or leave the sample out"
    )
