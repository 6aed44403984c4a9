"""Overlap of communication with the backward pass: gradients are exchanged in buckets, on real processes.

The exchange of a bucket starts when its last gradient is computed, in one fixed order on all ranks. All are awaited,
interleaved, at the end of the backward pass, so that the training loop around it needs no change.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from quorate.core import missing_gradients
from quorate.core.device_time import Mark, mark, seconds_between
from quorate.core.errors import QuorateError
from quorate.core.prng import Rand, StepContext
from quorate.core.torch_internals import call_after_backward
from quorate.core.trees import map_tree
from quorate.engines.processes.coroutines import StartedCoroutine, Work
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.same_on_all import require_same_model
from quorate.exchange.aggregators import aggregator_name
from quorate.exchange.codecs import State
from quorate.exchange.codecs.common.properties import has_cpu_kernels, load_cpu_kernels
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.collectives.auto import overlapping
from quorate.exchange.encoding import cpu_kernels
from quorate.exchange.encoding.segments import copy_segments
from quorate.exchange.exchange import Exchange, Weights
from quorate.exchange.named_buckets import bucket_layout, join_state, split_state
from quorate.loops.ddp.grad_scalers import has_grad_scaler
from quorate.loops.group.bucket_queue import BucketQueue

_FIRST = 1 << 20  # bytes of the bucket that is complete first, as in torch's DDP
_OTHERS = 25 << 20
_LONG = 1 << 16  # entries from which a kernel's own call for a gradient is faster than a copy


@dataclass(frozen=True)
class Seconds:
    """Timings of the last backward pass, in seconds.

    Args:
        ready: time from the first gradient until each bucket's last gradient.
        backward: time from the first gradient to the last.
        waited: time from the last gradient until the exchanges of all buckets were complete.
    """

    ready: tuple[float, ...]
    backward: float
    waited: float


class Overlap:
    """Averages a model's gradients over all workers within every `loss.backward()`.

    All workers start from rank 0's parameters and buffers. Gradients of parameters that a backward pass does not reach
    count as zero, or keep what earlier passes have accumulated. Running statistics, such as BatchNorm's, are averaged
    with the gradients.

    Args:
        model: the model; after the backward pass, the `.grad` of its parameters are the averages.
        node: this process's node.
        exchange: codec and aggregator, applied to each bucket separately; or a sequence of one exchange per bucket.
        weights: each worker's weight in the average, identical on all workers and summing to 1; None for equal weights.
        rand: the random stream of stochastic codecs.
        bucket_bytes: minimum sizes of the first bucket and of the others.

    Raises:
        QuorateError: if the model has no trainable parameter, the number of exchanges is not that of the buckets, or
            the collective can't overlap with itself; from `loss.backward()`, a RunError that names step, rank and
            parameter if a codec must encode a gradient that is not finite, and there is no `GradScaler`.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> model = nn.Linear(1, 1)
        >>> with quorate.group() as node:
        ...     overlap = quorate.Overlap(model, node)
        ...     model(torch.tensor([float(node.rank)])).backward()
        ...     overlap.close()
        >>> model.weight.grad  # the mean of the ranks 0 and 1
        tensor([[0.5000]])
    """

    def __init__(
        self,
        model: nn.Module,
        node: ProcessNode,
        exchange: Exchange | Sequence[Exchange] | None = None,
        *,
        weights: Sequence[float] | None = None,
        rand: Rand | None = None,
        bucket_bytes: tuple[int, int] = (_FIRST, _OTHERS),
    ) -> None:
        """Broadcast the model, and hook its parameters so that gradient buckets are averaged during backward."""
        self.node, self.weights, self.rand = node, weights, rand or Rand(0)
        self.step = 0
        self.seconds = Seconds((), 0.0, 0.0)
        weight = 1 / node.size if weights is None else weights[node.rank]
        trainable = [(name, each) for name, each in model.named_parameters() if each.requires_grad]
        if not trainable:
            raise QuorateError("the model has no trainable parameter, so there are no gradients to exchange")
        self._frozen = [(name, each) for name, each in model.named_parameters() if not each.requires_grad]
        groups = _partition_into_buckets(trainable[::-1], bucket_bytes)
        exchanges = [exchange or Exchange()] * len(groups) if not isinstance(exchange, Sequence) else exchange
        if len(exchanges) != len(groups):
            raise QuorateError(f"got {len(exchanges)} exchanges for {len(groups)} buckets", "one for each bucket")
        exchanges = [overlapping_exchange(each) for each in exchanges]
        broadcast_model(model)
        self.buckets = [Bucket(group, each, weight, node) for group, each in zip(groups, exchanges, strict=True)]
        self._statistics = RunningStatistics(model, node, weight)
        self._queue = BucketQueue(range(len(self.buckets)), self._exchange_bucket)
        self._queued = False
        self._paused = False
        self._began: Mark = 0.0
        self._handles = []
        for bucket in self.buckets:
            for position, parameter in enumerate(bucket.parameters):
                self._handles.append(
                    parameter.register_post_accumulate_grad_hook(self._make_gradient_hook(bucket, position))
                )

    def use(self, index: int, exchange: Exchange) -> None:
        """Replace the exchange of a bucket from the next backward pass on; all ranks must do so at the same step.

        The codec's residual is kept if the new codec has one, too.

        Raises:
            QuorateError: if the collective can't overlap with itself, or a backward pass is in progress.
        """
        if self._queued:
            raise QuorateError(
                "an exchange can't be replaced during the backward pass", "call `use` after `loss.backward()`"
            )
        self.buckets[index].use(overlapping_exchange(exchange))

    def state_dict(self) -> dict[str, Tensor]:
        """Return copies of this rank's step number and codec states, the latter by parameter names."""
        state = {"step": torch.tensor(self.step, device="cpu")}
        for bucket in self.buckets:
            state |= split_state(bucket.state, bucket.layout)
        return state

    def load_state_dict(self, held: Mapping[str, Tensor]) -> None:
        """Restore the result of `state_dict` of the same rank; the sizes of the buckets may differ.

        Raises:
            QuorateError: if the codec state of a parameter is missing, or has another shape.
        """
        fresh = [bucket.exchange.init(bucket.flat) for bucket in self.buckets]
        for bucket, state in zip(self.buckets, fresh, strict=True):
            join_state(state, bucket.layout, held, complete=True)
        for bucket, state in zip(self.buckets, fresh, strict=True):
            bucket.state = state
        self.step = int(held["step"])

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Accumulate gradients locally within this context without exchanging them, like DDP's `no_sync`."""
        self._paused = True
        try:
            yield
        finally:
            self._paused = False

    def close(self) -> None:
        """Remove the hooks from the model."""
        for handle in self._handles:
            handle.remove()

    def _make_gradient_hook(self, bucket: Bucket, position: int) -> Callable[[Tensor], None]:
        """Return the hook that copies a parameter's gradient into its bucket.

        The hook starts the exchange once the bucket is full.
        """
        view = bucket.views[position]

        def on_gradient_ready(parameter: Tensor) -> None:
            """Copy a parameter's weighted gradient into its bucket, and start the exchange if the bucket is full."""
            if self._paused:
                return
            if not self._queued:
                self._queued, self._began = True, mark(view.device)
                self._statistics.start()
                call_after_backward(self._finish)
            gradient = parameter.grad
            assert gradient is not None
            # One pass over memory: the gradient is weighted while it is copied into the bucket.
            if bucket.scale != 1:
                torch.mul(gradient, bucket.scale, out=view)
            elif gradient is not view:
                bucket._add_gradient(position, gradient)
            if gradient is not view and position not in bucket._uncopied:
                parameter.grad = view
            bucket.missing.discard(position)
            if not bucket.missing:
                bucket.ready = mark(view.device)
                self._queue.send_while(lambda number: not self.buckets[number].missing)

        return on_gradient_ready

    def _exchange_bucket(self, number: int) -> StartedCoroutine[tuple[Tensor, State]]:
        """Exchange a complete bucket in place; `paused` tells which backward pass is the last, so it needs no copy."""
        bucket = self.buckets[number]
        at = StepContext(self.step, self.node.rank, self.node.size, self.rand.fold("bucket", number))
        missing_gradients.set_marks(bucket.layout, bucket.flat, bucket.unused)
        bucket.pending = StartedCoroutine(bucket._start_exchange(self.node, at, self.weights))
        return bucket.pending

    def _finish(self) -> None:
        """Complete all exchanges; called at the end of the backward pass."""
        device = self.buckets[0].flat.device
        backward = mark(device)
        self._require_still_frozen()
        for bucket in self.buckets:
            for position in bucket.missing:
                view, gradient = bucket.views[position], bucket.parameters[position].grad
                if gradient is None:
                    bucket.unused += [bucket.layout.places[position][0]] if view.numel() else []
                else:
                    torch.mul(gradient, bucket.scale, out=view)
                bucket.parameters[position].grad = view
                bucket.ready = backward
            bucket.missing = set()
        for number, (combined, state) in self._queue.finish(window=len(self.buckets)):
            bucket = self.buckets[number]
            if combined.data_ptr() != bucket.flat.data_ptr():
                bucket.flat.copy_(combined)
            bucket.state = state
            bucket.pending = None
            bucket.missing = set(range(len(bucket.parameters)))
            bucket.drop_missing_gradients()
        self._statistics.finish()
        end = mark(device)
        ready = tuple(seconds_between(self._began, bucket.ready) for bucket in self.buckets)
        self.seconds = Seconds(ready, seconds_between(self._began, backward), seconds_between(backward, end))
        self._queue = BucketQueue(range(len(self.buckets)), self._exchange_bucket)
        self._queued = False
        self.step += 1
        self.node.at_step(self.step)

    def _require_still_frozen(self) -> None:
        """Raise if a parameter that was frozen at the start now has a gradient, since that would never be averaged."""
        for name, parameter in self._frozen:
            if parameter.requires_grad and parameter.grad is not None:
                raise QuorateError(
                    f"`{name}` was frozen when the gradients were divided among buckets, and is trained now",
                    "close this Overlap and make another one whenever layers are unfrozen",
                )


class RunningStatistics:
    """The buffers of a model that its forward pass changes, averaged during the backward pass.

    Args:
        weight: this worker's weight in the average.
    """

    def __init__(self, model: nn.Module, node: ProcessNode, weight: float) -> None:
        """Snapshot the model's floating-point buffers, to detect and average those that a forward pass changes."""
        self._node, self._weight = node, weight
        self._modules = [module for module in model.modules() if next(module.buffers(recurse=False), None) is not None]
        self._buffers = [buffer for buffer in model.buffers() if buffer.is_floating_point()]
        self._before = [buffer.clone() for buffer in self._buffers]
        self._modes: tuple[bool, ...] | None = None
        self._flat: Tensor | None = None
        """Holds the buffers that change, which are views of it."""
        self._pending: Work[Tensor] | None = None

    def start(self) -> None:
        """Start the all-reduce of the changing buffers; every worker calls this in every backward pass."""
        if not self._buffers:
            return
        modes = tuple(module.training for module in self._modules)
        if modes != self._modes:  # which buffers change may depend on the modes, which are the same on all workers
            pairs = zip(self._buffers, self._before, strict=True)
            changing = [buffer for buffer, before in pairs if not torch.equal(buffer, before)]
            self._modes, self._flat = modes, None
            if changing:
                self._flat = torch.cat([buffer.reshape(-1) for buffer in changing])
                parts = self._flat.split([buffer.numel() for buffer in changing])
                for buffer, part in zip(changing, parts, strict=True):
                    buffer.data = part.view(buffer.shape)
        if self._flat is not None:
            self._pending = self._node.all_reduce(self._flat, self._weight)

    def finish(self) -> None:
        """Wait for the averages."""
        if self._pending is not None:
            self._pending.wait()
            self._pending = None


class Bucket:
    """Gradients of some parameters in one flat tensor (d,); the gradient of each parameter is a view of it.

    Args:
        weight: this worker's weight in the average.
    """

    def __init__(
        self, named: Sequence[tuple[str, nn.Parameter]], exchange: Exchange, weight: float, node: ProcessNode
    ) -> None:
        """Allocate one flat gradient buffer with a view for each parameter, and initialize the exchange's state."""
        self.parameters = [parameter for _, parameter in named]
        first = self.parameters[0]
        self.layout = bucket_layout([(name, parameter.shape) for name, parameter in named], first.dtype)
        self.flat = node.zeros(self.layout.numel, first)
        self.views = list(self.layout.views(self.flat).values())
        self._weight = weight
        self.exchange = exchange.laid_out(self.layout)
        load_cpu_kernels(exchange.codec, self.flat)
        self.state: State = self.exchange.init(self.flat)
        self.missing = set(range(len(named)))
        """Positions of the parameters whose gradients are not computed yet."""
        self.unused = list[str]()
        """Names of the parameters that the backward pass has given no gradient."""
        self.pending: StartedCoroutine[tuple[Tensor, State]] | None = None
        self.ready: Mark = 0.0
        self._uncopied: dict[int, Tensor] = {}  # gradients that a kernel reads where they are, by their positions

    def _has_kernel(self) -> bool:
        """Return whether a compiled kernel is all that reads the update."""
        exchange = self.exchange
        if type(exchange.codec) is not ErrorFeedback or not has_cpu_kernels(exchange.codec.codec):
            return False
        observers = (exchange.adversary, exchange.on_update, exchange.on_coding)
        if exchange.needs_individual_updates or any(each is not None for each in observers):
            return False
        return exchange.is_scaled is None or not exchange.is_scaled()

    def _add_gradient(self, position: int, gradient: Tensor) -> None:
        """Copy a gradient into the bucket, unless a kernel can read it where it is."""
        self._uncopied.pop(position, None)
        is_long = gradient.numel() >= _LONG and not gradient.is_sparse
        if is_long and cpu_kernels.usable(gradient, self.flat) and self._has_kernel():
            self._uncopied[position] = gradient
        else:
            self.views[position].copy_(gradient)

    def _start_exchange(
        self, node: ProcessNode, at: StepContext, weights: Weights
    ) -> Coroutine[Any, Any, tuple[Tensor, State]]:
        """Return the exchange of the complete bucket; all gradients are views of the bucket from now on."""
        exchange = self.exchange
        segments = []
        for position in sorted(self._uncopied):
            segments.append((self.layout.places[position][2], self._uncopied.pop(position).detach().view(-1)))
            self.parameters[position].grad = self.views[position]
        if segments:
            assert isinstance(exchange.codec, ErrorFeedback)
            require_finite = partial(exchange.require_finite, at=at)
            encoded = exchange.codec.encode_in_one_pass(self.flat, self.state, at, require_finite, segments)
            if encoded is not None:
                return exchange._sum_encoded(node, encoded, self.flat, self.state, at, self._weight, weights)
            copy_segments(self.flat, segments)
        return exchange(node, self.flat, self.state, at, weights, weighted=exchange.uses_all_reduce)

    @property
    def scale(self) -> float:
        """The factor by which gradients are multiplied when they are copied into the bucket."""
        return self._weight if self.exchange.uses_all_reduce else 1.0

    def drop_missing_gradients(self) -> None:
        """Set `.grad` to None where no worker has a gradient."""
        missing = missing_gradients.find_marked(self.layout, self.flat) if self.unused else ()
        for (name, _, _), parameter in zip(self.layout.places, self.parameters, strict=True):
            if name in missing:
                parameter.grad = None
        self.unused.clear()

    def use(self, exchange: Exchange) -> None:
        """Replace the exchange; state that the new codec has under the same name, such as the residual, is kept."""
        scale, kept = self.scale, split_state(self.state, self.layout)
        self.exchange = exchange.laid_out(self.layout)
        load_cpu_kernels(exchange.codec, self.flat)
        state = join_state(self.exchange.init(self.flat), self.layout, kept)
        change = self.scale / scale
        self.state = map_tree(lambda each: each.mul_(change) if each.shape == self.flat.shape else each, state)


def overlapping_exchange(exchange: Exchange) -> Exchange:
    """Return an exchange that may be in progress for several buckets at once, and lets a `GradScaler` skip steps.

    Raises:
        QuorateError: if its collective would mix up the messages of two buckets.
    """
    collective = overlapping(exchange.collective)
    if collective is None:
        raise QuorateError(
            f"buckets are exchanged concurrently, but `{aggregator_name(exchange.collective)}` supports one sum at a"
            " time",
            "use the collective `backend`, `direct` or `auto`",
        )
    return replace(exchange, collective=collective, is_scaled=cache(has_grad_scaler))


def broadcast_model(model: nn.Module) -> None:
    """Copy rank 0's parameters and buffers to all workers.

    Raises:
        QuorateError: if the models differ in more than values.
    """
    require_same_model(model)
    for tensor in [*model.parameters(), *model.buffers()]:
        dist.broadcast(tensor.detach(), 0)


def _partition_into_buckets(
    named: list[tuple[str, nn.Parameter]], sizes: tuple[int, int]
) -> list[list[tuple[str, nn.Parameter]]]:
    """Divide parameters among buckets in the order of their gradients; a bucket has one dtype and one device."""
    groups: list[list[tuple[str, nn.Parameter]]] = []
    filled = 0
    for name, parameter in named:
        limit = sizes[0] if len(groups) <= 1 else sizes[1]
        last = groups[-1][0][1] if groups else None
        same = last is not None and (last.dtype, last.device) == (parameter.dtype, parameter.device)
        if not same or filled >= limit:
            groups.append([])
            filled = 0
        groups[-1].append((name, parameter))
        filled += parameter.numel() * parameter.element_size()
    return groups
