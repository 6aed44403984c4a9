"""A codec as a communication hook of torch's DistributedDataParallel: two changed lines of an existing script.

DDP calls the hook for each bucket, which starts the bucket's exchange. The call for the last bucket completes all of
them, interleaved in one order on all ranks, so that codecs with several rounds of communication are not mixed up.
"""

# No `from __future__ import annotations` here: DDP compares a hook's annotations with the classes themselves.

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import GradBucket  # type: ignore[attr-defined]

from quorate.core import registry
from quorate.core.errors import QuorateError
from quorate.core.layout import Layout
from quorate.core.prng import Rand, StepContext
from quorate.engines.processes.coroutines import StartedCoroutine, interleave
from quorate.engines.processes.node import ProcessNode
from quorate.exchange.codecs import Codec, CollectiveCodec, State
from quorate.exchange.codecs.common.default_feedback import with_error_feedback
from quorate.exchange.coded.buckets import LEAST_BITS
from quorate.exchange.collectives.direct import direct
from quorate.exchange.exchange import Exchange
from quorate.exchange.named_buckets import bucket_layout, join_state, split_state
from quorate.loops.bits_setting import read_bits
from quorate.loops.ddp.coded_hook import CodedHook
from quorate.loops.ddp.hook_node import HookNode, ParameterNames, make_future
from quorate.loops.ddp.overlap import overlapping_exchange

_FEW = 8  # workers up to which codecs with several rounds of communication sum by `direct`


def ddp_hook(
    exchange: Exchange | Codec | str | None = None,
    node: ProcessNode | None = None,
    *,
    weights: Sequence[float] | None = None,
    rand: Rand | None = None,
    scaler: torch.amp.GradScaler | None = None,
    bits: int | None = None,
) -> "DdpHook | CodedHook":
    """Return a hook that compresses DDP's gradients: `ddp_model.register_comm_hook(ddp_model, ddp_hook())`.

    By default, it sends 1.5 to 2 bits for each weight, and the optimizer and its rate stay as they are. If one rank's
    gradients are not finite, all become infinite. The hook has `state_dict` and `load_state_dict`.

    The model, as the first argument, gives codec states and errors the names of its parameters. It may be None.

    Args:
        exchange: an exchange, a codec, or a codec's name in recipes; a named codec with a considerable compression
            error is wrapped in `error_feedback`. None: the code with which "auto" sends a divided step.
        node: this process's node; None creates one over the default process group, closed when the process exits.
        weights: each worker's weight in the average, identical on all workers and summing to 1; None for equal weights.
        rand: the random stream of stochastic codecs.
        scaler: the script's `GradScaler`, which gets to see infinite gradients; None searches for one.
        bits: those of the default code for each weight, roughly: 2, 4, 8 or 32. None: 2.

    Raises:
        QuorateError: if there is no such codec, or the collective can't overlap with itself; from the backward pass, a
            RunError that names step, rank and parameter if a gradient is not finite, and there is no `GradScaler`.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> model = nn.Linear(1, 1)
        >>> with quorate.group() as node:
        ...     wrapped = nn.parallel.DistributedDataParallel(model)
        ...     wrapped.register_comm_hook(wrapped, quorate.ddp_hook("fp16", node))
        ...     wrapped(torch.tensor([float(node.rank)])).backward()
        >>> model.weight.grad  # the mean of the ranks 0 and 1
        tensor([[0.5000]])
    """
    if exchange is None:
        return CodedHook(HookNode(node), weights, read_bits(bits, averages=True) or LEAST_BITS)
    if bits is not None:
        raise QuorateError("`bits` belongs to the default code, which a codec replaces", "leave out one of them")
    if isinstance(exchange, str):
        exchange = build_named_codec(exchange)
    if node is not None:
        size = node.size
    else:  # the hook may be made before the process group, as frameworks do
        size = dist.get_world_size() if dist.is_initialized() else int(os.environ.get("WORLD_SIZE", "1"))
    if not isinstance(exchange, Exchange):
        peers = node is None or node.supports_point_to_point
        by_direct = isinstance(exchange, CollectiveCodec) and size <= _FEW and peers
        exchange = Exchange(exchange, collective=direct) if by_direct else Exchange(exchange)
    exchange = overlapping_exchange(exchange)
    if scaler is not None:
        exchange = replace(exchange, is_scaled=scaler.is_enabled)
    return DdpHook(exchange, node, weights, rand or Rand(0))


def build_named_codec(name: str) -> Codec:
    """Build a codec from its name in recipes, wrapped in `error_feedback` if its compression error is considerable."""
    return with_error_feedback(registry.build("codec", {"name": name}))


class _Bucket:
    """The exchange and codec state of one of DDP's buckets, as long as it holds the same parameters."""

    def __init__(self, names: list[str], bucket: GradBucket, exchange: Exchange, pieces: Mapping[str, Tensor]) -> None:
        """Build the layout and exchange of a DDP bucket, and assemble its codec state from per-parameter pieces."""
        flat = bucket.buffer()
        shapes = [parameter.shape for parameter in bucket.parameters()]
        self.names = names
        self.layout: Layout = bucket_layout(list(zip(names, shapes, strict=True)), flat.dtype)
        self.exchange = exchange.laid_out(self.layout)
        self.state: State = join_state(self.exchange.init(flat), self.layout, pieces)


class DdpHook:
    """A communication hook, as `ddp_hook` returns it."""

    def __init__(
        self, exchange: Exchange, node: ProcessNode | None, weights: Sequence[float] | None, rand: Rand
    ) -> None:
        self.__name__ = self.__qualname__ = "ddp_hook"  # its name in DDP's log
        self.step = 0
        self._exchange = exchange
        self._node = HookNode(node)
        self._weights = weights
        self._rand = rand
        self._names = ParameterNames()
        self._buckets: dict[int, _Bucket] = {}
        self._pieces: dict[str, Tensor] = {}  # codec states of buckets that DDP has not built yet, by parameter
        self._pending: list[tuple[_Bucket, torch.futures.Future[Tensor], StartedCoroutine[tuple[Tensor, State]]]] = []

    def __call__(self, state: object, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Start a bucket's exchange; with the last bucket, complete all of them."""
        flat, held = bucket.buffer(), self._bucket_state(state, bucket)
        node = self._node.get(flat.device)
        at = StepContext(self.step, node.rank, node.size, self._rand.fold("bucket", bucket.index()))
        started = StartedCoroutine(held.exchange(node, flat, held.state, at, self._weights))
        future = make_future(flat.device)
        self._pending.append((held, future, started))
        if bucket.is_last():
            pending, self._pending = self._pending, []
            self.step, self._pieces = self.step + 1, {}
            results = interleave([started for _, _, started in pending])
            for (each, its_future, _), (combined, new_state) in zip(pending, results, strict=True):
                each.state = new_state
                its_future.set_result(combined)
            node.at_step(self.step)
        return future

    def state_dict(self) -> dict[str, Tensor]:
        """Return copies of this rank's step number and codec states, the latter by parameter names."""
        held = {**self._pieces, "step": torch.tensor(self.step, device="cpu")}
        for bucket in self._buckets.values():
            held |= split_state(bucket.state, bucket.layout)
        return held

    def load_state_dict(self, held: Mapping[str, Tensor]) -> None:
        """Restore a `state_dict` of the same rank; codec states that it lacks are reinitialized."""
        self.step = int(held["step"])
        self._pieces = {name: tensor for name, tensor in held.items() if name != "step"}
        self._buckets.clear()

    def close(self) -> None:
        """Close the connections that were made for the hook; called automatically when the process ends."""
        self._node.close()

    def _bucket_state(self, state: object, bucket: GradBucket) -> _Bucket:
        """Return the codec state of a bucket; DDP rebuilds its buckets after the first step."""
        names = [self._names.find(state, parameter) for parameter in bucket.parameters()]
        held = self._buckets.get(bucket.index())
        if held is None or held.names != names:
            if held is not None:
                in_use = [each for each, _, _ in self._pending]
                for index, each in list(self._buckets.items()):
                    if each not in in_use:
                        self._pieces |= split_state(each.state, each.layout)
                        del self._buckets[index]
            held = self._buckets[bucket.index()] = _Bucket(names, bucket, self._exchange, self._pieces)
        return held
