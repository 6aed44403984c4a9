"""The code of `quorate.exchange.coded` as a communication hook of torch's DistributedDataParallel."""

# No `from __future__ import annotations` here: DDP compares a hook's annotations with the classes themselves.

import zlib
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor
from torch.distributed import GradBucket  # type: ignore[attr-defined]

from quorate.core.errors import QuorateError
from quorate.core.trees import branch, leaves, nest
from quorate.exchange.coded.buckets import Bucket, divide_model, has_sparse_rows, make_buckets
from quorate.loops.ddp.hook_node import HookNode, ParameterNames, make_future
from quorate.loops.step.coded_sender import CodedSender


class _Held:
    """The state for one of DDP's buckets, which may have several of the code."""

    def __init__(self, gradients: Sequence[Tensor], are_sparse: Tensor, bits: int) -> None:
        self.are_sparse = are_sparse
        sparse = set(are_sparse.nonzero().flatten().tolist())
        divided = divide_model([each.shape for each in gradients], range(len(gradients)), sparse)
        self.buckets: list[Bucket] = make_buckets(divided, bits, gradients[0])


class CodedHook:
    """A communication hook, as `ddp_hook()` returns it."""

    def __init__(self, node: HookNode, weights: Sequence[float] | None, bits: int) -> None:
        self.__name__ = self.__qualname__ = "ddp_hook"  # its name in DDP's log
        self.step = 0
        self._node = node
        self._weights = weights
        self._bits = bits
        self._names = ParameterNames()
        self._sender: CodedSender | None = None
        self._held: dict[str, _Held] = {}  # by a checksum of the parameters' names
        self._loaded: dict[str, Tensor] = {}  # the states of buckets that DDP has not built yet
        self._pending: list[tuple[str, GradBucket, list[Tensor], torch.futures.Future[Tensor]]] = []

    def __call__(self, state: object, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Send a bucket; with the last bucket, receive all of them."""
        flat = bucket.buffer()
        if flat.is_sparse or flat.is_complex():
            raise QuorateError(
                "`ddp_hook()` can't code sparse or complex gradients",
                "create an embedding without `sparse=True`, since the hook leaves out its unused rows anyway",
            )
        node = self._node.get(flat.device)
        if self._sender is None:
            self._sender = CodedSender(node)
        gradients = _view_gradients(bucket)
        key = f"{zlib.crc32(' '.join(self._names.find(state, each) for each in bucket.parameters()).encode()):x}"
        if key not in self._held:
            self._held[key] = self._restore(key, gradients) or self._begin(gradients)
        weight = 1.0 if self._weights is None else self._weights[node.rank] * node.size
        for each in self._held[key].buckets:
            self._sender.send(each, gradients.__getitem__, weight)
        future = make_future(flat.device)
        self._pending.append((key, bucket, gradients, future))
        if bucket.is_last():
            self._finish(self._sender)
            node.at_step(self.step)
        return future

    def _begin(self, gradients: Sequence[Tensor]) -> _Held:
        own = torch.tensor([has_sparse_rows(each) for each in gradients], dtype=torch.uint8, device="cpu")
        return _Held(gradients, self._node.get(gradients[0].device)._gather_numbers(own).any(0), self._bits)

    def _restore(self, key: str, gradients: Sequence[Tensor]) -> _Held | None:
        if f"{key}.are_sparse" not in self._loaded:
            return None
        held = _Held(gradients, self._loaded[f"{key}.are_sparse"].cpu(), self._bits)
        saved = branch(nest(self._loaded), key)
        for number, each in enumerate(held.buckets):
            each.load_state_dict(dict(leaves(branch(saved, str(number)))))
        return held

    def _finish(self, sender: CodedSender) -> None:
        pending, self._pending = self._pending, []
        is_finite = not sender.wait_for_verdict()
        for key, bucket, gradients, future in pending:
            for _ in self._held[key].buckets if is_finite else ():
                sender.receive(gradients.__getitem__)
            future.set_result(bucket.buffer() if is_finite else bucket.buffer().fill_(torch.inf))
        self.step += 1
        if len(self._held) > len(pending):  # DDP has rebuilt its buckets, as it does after its first step
            self._held = {key: self._held[key] for key, *_ in pending}
            self._loaded = {}

    def state_dict(self) -> dict[str, Tensor]:
        """Return copies of the state, which is equal on all ranks; each may load that of any."""
        state = {"step": torch.tensor(self.step, device="cpu"), "bits": torch.tensor(self._bits, device="cpu")}
        state |= self._loaded
        for key, held in self._held.items():
            state[f"{key}.are_sparse"] = held.are_sparse
            for number, bucket in enumerate(held.buckets):
                state |= {f"{key}.{number}.{name}": each.clone() for name, each in bucket.state_dict().items()}
        return state

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restore a `state_dict`; all ranks must load it. Without one, the code learns its state again."""
        self.step = int(state["step"])
        self._held.clear()
        self._loaded = {}
        if "bits" in state and int(state["bits"]) == self._bits:
            self._loaded = {name: each for name, each in state.items() if "." in name}

    def close(self) -> None:
        """Close the connections that were made for the hook; called automatically when the process ends."""
        if self._sender is not None:
            self._sender.close()
        self._node.close()


def _view_gradients(bucket: GradBucket) -> list[Tensor]:
    """Return views of a bucket with its parameters' shapes; the entries keep the order of their memory."""
    parameters = bucket.parameters()
    parts = bucket.buffer().split([each.numel() for each in parameters])
    return [part.view(each.shape) for part, each in zip(parts, parameters, strict=True)]
