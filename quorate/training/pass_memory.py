"""Estimate the memory of a model's forward and backward passes without allocating it.

A large model is copied with fake tensors, which have shapes and dtypes but no values. The tokens of a batch stay real,
so that code which inspects them still runs. A small model is run on a few real samples, because fake tensors import
torch's compiler.
"""

from __future__ import annotations

import copy
import logging
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from math import ceil
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from quorate.core.errors import QuorateError
from quorate.core.precision import use_precision
from quorate.core.prng import Rand
from quorate.core.torch_internals import FAKE_TENSOR_LOGGER, NEEDS_VALUES, make_fake_mode, tree_map_only
from quorate.tasks import Data, Task
from quorate.tasks.data.token_rows import TokenRows
from quorate.tasks.models.frozen_weights import FrozenWeight
from quorate.training.allocations import Allocations
from quorate.training.backward import _LEAST_RELEASING
from quorate.training.call_mode import find_tensors
from quorate.training.gradient import Objective, apply, describe_exception
from quorate.training.metrics.by_length import CPU_TOKENS
from quorate.training.metrics.evaluation import count_held_outputs, count_samples_at_once
from quorate.training.model_size import SMALL, count_bytes
from quorate.training.trial_pass import isolate
from quorate.training.unfreezing import first_steps

_REAL_SAMPLES = (3, 5, 7, 11, 13, 17, 19, 23)  # of a real pass, from which a larger batch is extrapolated
_READ_SAMPLES = 4  # that are read for a fake pass, and repeated
_MOST_REAL, _MOST_CREATED = 1 << 27, 1 << 29  # bytes of one real tensor; and of all that a real pass creates in turn
_MOST_OPERATORS = 30_000  # of a fake pass, without views


class NotTraced(QuorateError):
    """Raised if a model's memory can't be estimated, e.g. because its pass depends on tensor values."""


class PassMemory(NamedTuple):
    """The peak, heap and resident bytes of a pass; see `quorate.training.allocations.Allocations`."""

    peak: float = 0.0
    heap: float = 0.0
    resident: float = 0.0


_Run = Callable[[Objective, Any, Any, int, Allocations], None]  # gets inputs, targets, and their number


class _TooLarge(BaseException):
    """Aborts a traced pass that grows too large; a model's own `except Exception` can't catch it."""


def trace_gradient(task: Task, model: nn.Module, samples: int) -> PassMemory:
    """Estimate the memory of a forward and a backward pass, including the gradients of the parameters.

    Args:
        model: The task's model, with or without weights. It is not changed.
        samples: The size of the batch.

    Raises:
        NotTraced: If the pass can't be traced; the message gives the reason.
    """
    settings = task.training

    def run(objective: Objective, x: Any, y: Any, _: int, traced: Allocations) -> None:
        """Run one forward and backward pass as training would, counting the flat gradient's memory in `traced`."""
        trained = [each for each in objective.parameters() if each.requires_grad]
        size, written = sum(each.nbytes for each in trained), 0

        def move(parameter: Tensor) -> None:  # into the flat gradient, as `Backward.add_into` does
            """Gradient hook: count a gradient as moved into the flat tensor, and free it."""
            nonlocal written
            if size >= _LEAST_RELEASING and written <= size // 2 < written + parameter.nbytes:
                traced.release_heap()
            traced.add_mapped(0 if settings.accumulate > 1 else parameter.nbytes)
            parameter.grad, written = None, written + parameter.nbytes

        for each in trained:
            each.register_post_accumulate_grad_hook(move)
        traced.add_mapped(size if settings.accumulate > 1 else 0)
        objective.resume_training()
        with ExitStack() as stack:
            if chosen := settings.checkpoint_activations:
                from quorate.training.activation_checkpointing import ActivationCheckpoints

                checkpoints = ActivationCheckpoints(objective.model, True if isinstance(chosen, bool) else chosen)
                stack.enter_context(checkpoints.apply(False))
            stack.enter_context(use_precision(settings.precision, torch.device("cpu")))
            loss = objective(x, y)
        loss.backward()

    return _with_conversion(_trace(task, model, task.train, samples, run), model)


def trace_evaluation(task: Task, model: nn.Module) -> PassMemory:
    """Estimate the memory of an evaluation on the test data, including the outputs that it collects."""
    if not len(task.test):
        return PassMemory()
    outputs = [0.0]

    def run(objective: Objective, x: Any, y: Any, count: int, _: Allocations) -> None:
        """Run one evaluation pass, and record the bytes of output per sample."""
        with torch.no_grad():
            found = apply(objective.eval().model, x, **objective.targets(y))
        outputs[0] = sum(each.nbytes for each in find_tensors(found)) / count

    # A pass without gradients is linear in its samples, so that one is enough.
    one = _trace(task, model, task.test, 1, run)
    count = min(len(task.test), count_samples_at_once(outputs[0]))
    if (count_at_once := getattr(model, "count_at_once", None)) is not None:  # the model divides a batch itself
        count = min(count, count_at_once(task.tokens))
    if isinstance(task.test, TokenRows):
        count = min(count, max(1, CPU_TOKENS // task.test.texts.longest))
    held = count_held_outputs(outputs[0] * len(task.test))
    return _with_conversion(PassMemory(count * one.peak + held, 0.0, count * one.peak + held), model)


def _with_conversion(found: PassMemory, model: nn.Module) -> PassMemory:
    """Add to a memory estimate the largest weight that is stored compressed and is fully expanded while in use."""
    layers = [each for each in model.modules() if not isinstance(each, nn.Embedding)]
    weights = [each for layer in layers for each in layer.parameters(recurse=False) if isinstance(each, FrozenWeight)]
    size = max((each.numel() * each.element_size() for each in weights), default=0)
    return PassMemory(found.peak + size, found.heap, found.resident + size)


def _trace(task: Task, model: nn.Module, data: Data, samples: int, run: _Run) -> PassMemory:
    """Measure a pass's memory: with real tensors if they stay small, otherwise with fake ones."""
    if not len(data):
        raise NotTraced("the training data are not on this machine")
    if isinstance(data, TokenRows):
        data = data.select_longest()
    tensors = [*model.parameters(), *model.buffers()]
    try:
        with _suppress_warnings(), isolate(task.loss):  # the passes use copies of modules
            if count_bytes(model) <= SMALL and all(each.is_cpu for each in tensors):
                try:
                    return _trace_real(task, model, data, samples, run)
                except _TooLarge:
                    pass
            return _trace_fake(task, model, data, samples, run)
    except _TooLarge:
        raise NotTraced(f"a pass has more than {_MOST_OPERATORS:,} operators") from None
    except NEEDS_VALUES as error:
        raise NotTraced(f"its computation depends on the values of tensors ({error})") from error
    except Exception as error:
        raise NotTraced(error.problem if isinstance(error, QuorateError) else describe_exception(error)) from error


def _trace_real(task: Task, model: nn.Module, data: Data, samples: int, run: _Run) -> PassMemory:
    """Measure a pass's memory on a few real samples, and extrapolate it to `samples`."""
    # Tensors with the shape of a weight don't grow with the batch. With this number of samples, no other one has it.
    unlike = (each for each in _REAL_SAMPLES if all(weight.numel() % each for weight in model.parameters()))
    count = min(samples, next(unlike, _REAL_SAMPLES[-1]))
    x, y = data.take(torch.arange(count) % len(data), Rand(0), ("trial",))
    objective = _copy_objective(task, model, lambda tensor: tensor.detach().clone())
    of_weights = {tuple(sorted(each.shape)) for each in model.parameters()}
    traced = _Pass(lambda tensor: 1 if tuple(sorted(tensor.shape)) in of_weights else samples / count)
    with traced:
        run(objective, x, y, count, traced)
    return traced.result()


def _trace_fake(task: Task, model: nn.Module, data: Data, samples: int, run: _Run) -> PassMemory:
    """Measure a pass's memory for `samples` samples, on a copy of the model with fake tensors."""
    mode = make_fake_mode()

    def make_fake(tensor: Tensor, rows: int | None = None) -> Tensor:
        """Return a fake tensor of the same shape and dtype, with `rows` as its first dimension if given."""
        with mode:
            return torch.empty(tensor.shape if rows is None else (rows, *tensor.shape[1:]), dtype=tensor.dtype)

    read = min(samples, _READ_SAMPLES)

    def repeat(tensor: Tensor) -> Tensor:
        """Expand a tensor of the sample batch to the full batch size.

        The result is a fake tensor if it is floating-point or large.
        """
        if not tensor.dim() or len(tensor) != read:
            return tensor
        if tensor.is_floating_point() or tensor.nbytes * samples / read > _MOST_REAL:
            return make_fake(tensor, samples)
        return tensor.repeat(ceil(samples / read), *[1] * (tensor.dim() - 1))[:samples]

    batch = data.take(torch.arange(read) % len(data), Rand(0), ("trial",))
    objective = _copy_objective(task, model, make_fake)
    x, y = tree_map_only(Tensor, repeat, batch)
    traced = _Pass(lambda tensor: 1, make_fake)
    with traced:
        run(objective, x, y, samples, traced)
    return traced.result()


def _copy_objective(task: Task, model: nn.Module, convert: Callable[[Tensor], Tensor]) -> Objective:
    """Copy a model and its loss, mapping each tensor by `convert`; layers that are unfrozen later become trainable."""
    later = first_steps(model, task.unfreeze)
    memo: dict[int, Any] = {id(each): convert(each) for each in model.buffers()}
    for name, each in model.named_parameters():
        memo[id(each)] = nn.Parameter(convert(each), each.requires_grad or name in later)
    for module in model.modules():
        memo |= {id(each): convert(each) for each in vars(module).values() if isinstance(each, Tensor)}
    if task.pretrained and (tokens := getattr(model, "tokens", None)) is not None:
        memo[id(tokens)] = tokens  # a tokenizer is slow to copy
    copied = copy.deepcopy(model, memo)
    if (assume_packing := getattr(copied, "assume_packing", None)) is not None:
        assume_packing()
    loss = copy.deepcopy(task.loss, memo) if isinstance(task.loss, nn.Module) else task.loss
    return Objective(copied, loss, task.l2, task.distance_correlation, task.training.nopeek_statistic)


class _Pass(Allocations):
    """Tracks the allocations of a pass, and keeps it from using much real memory.

    Args:
        factor: A function that returns how much larger a tensor would be in the requested batch.
        make_fake: Replaces a tensor by a fake one; None if the pass is real.
    """

    def __init__(self, factor: Callable[[Tensor], float], make_fake: Callable[[Tensor], Tensor] | None = None) -> None:
        """Set up the tracking of a pass's allocations, scaling each tensor's size by `factor`."""
        super().__init__(self._weigh_tensor)
        self._factor, self._make_fake, self._created = factor, make_fake, 0

    def _weigh_tensor(self, tensor: Tensor, size: int) -> float:
        """Count a new tensor's bytes, and return its estimated size for the requested batch."""
        self._created += size
        return size * self._factor(tensor)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run and track an operator, faking a huge result if possible; raise `_TooLarge` if a limit is exceeded."""
        if self.operators > _MOST_OPERATORS or (self._make_fake is None and self._created > _MOST_CREATED):
            raise _TooLarge
        if not types and _count_result(func, args) > _MOST_REAL // 8:  # such as a mask of all pairs of tokens
            if self._make_fake is None:
                raise _TooLarge
            with self._make_fake(torch.empty(0)).fake_mode:  # type: ignore[attr-defined]
                return super().__torch_dispatch__(func, types, args, kwargs)
        return super().__torch_dispatch__(func, types, args, kwargs)

    def result(self) -> PassMemory:
        """Return the memory that the pass has used."""
        return PassMemory(self.peak, self.heap, self.resident)


def _count_result(func: Any, args: Any) -> int:
    """Predict an operator's number of output elements, if it can far exceed its inputs; otherwise return 0."""
    if func in (torch.ops.aten.ones.default, torch.ops.aten.zeros.default, torch.ops.aten.full.default):
        return torch.Size(args[0]).numel()
    if func in (torch.ops.aten.mm.default, torch.ops.aten.bmm.default, torch.ops.aten.addmm.default):
        return int(args[-2].shape[:-1].numel() * args[-1].shape[-1])
    if torch.Tag.pointwise not in func.tags:
        return 0
    entries, shapes = 1, [each.shape for each in args if isinstance(each, Tensor)]
    for place in range(1, max(map(len, shapes), default=0) + 1):  # `torch.broadcast_shapes` imports sympy
        entries *= max(shape[-place] for shape in shapes if len(shape) >= place)
    return entries


@contextmanager
def _suppress_warnings() -> Iterator[None]:
    """Suppress the warnings of a trial pass, and the tracebacks that fake tensors log."""
    logger = logging.getLogger(FAKE_TENSOR_LOGGER)
    was_disabled, logger.disabled = logger.disabled, True
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    finally:
        logger.disabled = was_disabled
