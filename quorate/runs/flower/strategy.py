"""Components for users of Flower: a Strategy from any aggregator, a mod from any codec, and whole apps from a recipe.

strategy(partial(trimmed_mean, f=1), codec=codec).start(grid, arrays, num_rounds=10)
ClientApp(mods=[mod(codec)])
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from logging import getLogger
from math import inf
from typing import Annotated, Any, cast

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import QuorateError, RunError
from quorate.core.extras import install_command
from quorate.core.prng import Rand, StepContext
from quorate.core.trees import Tree, flatten, nest
from quorate.exchange.aggregators import Aggregator
from quorate.exchange.codecs import Codec
from quorate.exchange.exchange import Exchange

try:
    from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict
    from flwr.serverapp.strategy import FedAvg, Strategy
except ImportError as error:
    raise RunError(f"Flower is not installed here: {error}", install_command("flower")) from error

from quorate.engines.flower.messages import read_record, read_tensors, validate_tensors
from quorate.network.frames import Count, MalformedMessage, MessageHeader, Specs
from quorate.network.serialization import Blob
from quorate.runs.flower.apps import client_app as client_app
from quorate.runs.flower.apps import server_app as server_app

UPDATE = "update"
_HEADER, _ENCODED, _STATE = "quorate", "quorate.update", "quorate.codec"
_CHUNK = 1 << 20  # bytes
_log = getLogger("flwr")

Mod = Callable[[Any, Any, Callable[[Any, Any], Any]], Any]


def mod(codec: Codec, seed: int = 0) -> Mod:
    """Return a mod of a ClientApp that encodes the updates in replies to `train`.

    The state of the codec, such as the residual of error feedback, is in the context's state, which Flower keeps until
    its run ends. Flower does not notify a client whether its reply was used: the content of a lost reply is lost.

    Args:
        codec: the same as the server's.
        seed: the same as the server's.

    Raises:
        RecipeError: if the codec needs collective communication.
    """
    coding = UpdateCodec(codec, seed)

    def encode_reply(message: Any, context: Any, call_next: Callable[[Any, Any], Any]) -> Any:
        """Call the ClientApp and, for a `train` message, encode the update in its reply."""
        if message.metadata.message_type.partition(".")[0] != "train":
            return call_next(message, context)
        _, start = single_array_record(message.content)
        reply = call_next(message, context)
        if not reply.has_error():
            coding.encode(start, reply.content, context.state, context.node_id)
        return reply

    return encode_reply


def strategy(
    aggregator: Aggregator | None, base: Any = None, codec: Codec | None = None, seed: int = 0
) -> WrappedStrategy:
    """Return a Strategy that combines the clients' updates by an aggregator.

    Replies that can't be decoded, have other shapes than the model, or hold NaN or infinity are excluded. A warning
    names the node. Arrays of integers, such as batch counts, are taken from the reply of the first node.

    Args:
        aggregator: function that receives updates (n, d) and weights (n,) from the sample counts that clients report;
            None: the aggregation of `base`.
        base: a Strategy that selects clients, and aggregates metrics; None: Flower's FedAvg.
        codec: the codec of the clients' mod, if they have one.
        seed: the seed of the clients' mod.

    Raises:
        RecipeError: if the codec needs collective communication.
    """
    return WrappedStrategy(
        aggregator, FedAvg() if base is None else base, None if codec is None else UpdateCodec(codec, seed)
    )


class WrappedStrategy(Strategy):  # type: ignore[misc]
    """A Flower Strategy that wraps another one, and adds a Quorate aggregator and codec; see `strategy`."""

    def __init__(self, aggregator: Aggregator | None, base: Any, coding: UpdateCodec | None) -> None:
        self._aggregator, self._base, self._coding = aggregator, base, coding
        self._start: Any = None

    def configure_train(self, server_round: int, arrays: Any, config: Any, grid: Any) -> Iterable[Any]:
        """Select the clients that `base` selects."""
        self._start = arrays
        return list(self._base.configure_train(server_round, arrays, config, grid))

    def aggregate_train(self, server_round: int, replies: Iterable[Any]) -> tuple[Any, Any]:
        """Aggregate replies, in the order of nodes."""
        failed, valid, vectors, weights = [], [], [], []
        for reply in sorted(replies, key=lambda each: each.metadata.src_node_id):
            if reply.has_error():
                failed.append(reply)
                continue
            try:
                vector, weight = self._decode(reply)
            except QuorateError as error:
                _log.warning("node %d is excluded: it has sent %s", reply.metadata.src_node_id, error.problem)
                continue
            valid.append(reply)
            vectors.append(vector)
            weights.append(weight)
        integers = single_array_record(valid[0].content)[1].copy() if valid else None
        arrays, metrics = self._base.aggregate_train(server_round, [*valid, *failed])
        if integers is None or arrays is None:
            return arrays, metrics
        if self._aggregator is None:
            return with_floats(integers, arrays), metrics
        total = sum(weights)
        shares = torch.tensor([each / total if total else 1 / len(valid) for each in weights], dtype=torch.float64)
        start = flatten_floats(self._start)
        updates = torch.stack([start - vector for vector in vectors])
        return unflatten_floats(integers, start - self._aggregator(updates, shares)), metrics

    def _decode(self, reply: Any) -> tuple[Tensor, float]:
        """Decode a reply in place, validate it, and return the client's parameters (d,) and its weight.

        Raises:
            QuorateError: if the reply is invalid.
        """
        if self._coding is not None:
            reply.content = self._coding.decode(self._start, reply.content, reply.metadata.src_node_id)
        _, arrays = single_array_record(reply.content)
        if array_schema(arrays) != array_schema(self._start):
            raise RunError("arrays with other names, dtypes or shapes than the model's")
        vector = flatten_floats(arrays)
        if not vector.isfinite().all():
            raise RunError("NaN or infinity")
        key = getattr(self._base, "weighted_by_key", "num-examples")
        reported = [metrics[key] for metrics in reply.content.metric_records.values() if key in metrics]
        if len(reported) != 1 or not isinstance(reported[0], int | float) or not 0 <= reported[0] < inf:
            raise RunError(f"no metric `{key}` that is finite and not negative")
        return vector, float(reported[0])

    def configure_evaluate(self, server_round: int, arrays: Any, config: Any, grid: Any) -> Iterable[Any]:
        """Select the clients that `base` selects."""
        selected: Iterable[Any] = self._base.configure_evaluate(server_round, arrays, config, grid)
        return selected

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Any]) -> Any:
        """Aggregate as `base` does."""
        return self._base.aggregate_evaluate(server_round, replies)

    def summary(self) -> None:
        """Log the summary of `base`."""
        self._base.summary()


class EncodedUpdateHeader(MessageHeader):
    """The header of an encoded update."""

    kind = "said"
    step: Annotated[Count, Field(description="number of updates that the client has encoded before")]
    tensors: Specs
    bytes: Count


@dataclass(frozen=True)
class UpdateCodec:
    """Applies a codec to the difference between the arrays that a client has received and those of its reply.

    Args:
        codec: the codec that compresses the updates.
        seed: the seed of the codec's random numbers; the same on clients and server.

    Raises:
        RunError: if the codec needs collective communication.
    """

    codec: Codec
    seed: int

    def __post_init__(self) -> None:
        """Reject a codec that needs collective communication among all workers."""
        if Exchange(self.codec).runs_own_collective:
            raise RunError(
                f"{self.codec} needs collective communication of all workers, but clients exchange messages with the"
                " server only",
                "TopK(0.01)",
            )

    def _context(self, step: int, node: int) -> StepContext:
        """Return the codec's `StepContext` for a step and a node, with randomness derived from the seed."""
        return StepContext(step, node, 1, Rand(self.seed).fold("flower"))

    def encode(self, start: Any, content: Any, state: Any, node: int) -> None:
        """Replace the arrays of a reply, in place, with their encoded difference from `start`.

        Args:
            start: the ArrayRecord that the client has received.
            content: the reply, a RecordDict.
            state: the RecordDict of the client's context, which holds the codec's state.
            node: the client's node id.
        """
        key, arrays = single_array_record(content)
        if array_schema(arrays) != array_schema(start):
            raise RunError("the client's reply has arrays with other names, dtypes or shapes than the request")
        before, exchange = flatten_floats(start), Exchange(self.codec)
        step = int(state[_HEADER]["step"]) if _HEADER in state else 0
        stored: Tree = nest(_tensors(state[_STATE])) if _STATE in state else {}
        update = before - flatten_floats(arrays)
        message, after = exchange.encode(update, stored or exchange.init(before), self._context(step, node))
        blob = Blob({UPDATE: message}, _CHUNK)
        header = EncodedUpdateHeader(step=step, tensors=blob.specs, bytes=blob.bytes)
        integers = {name: array for name, array in arrays.items() if array.numpy().dtype.kind != "f"}
        data = blob.read(0, blob.bytes)
        content[key] = ArrayRecord(integers | {_ENCODED: Array("uint8", (len(data),), "quorate", data)})
        content[_HEADER] = ConfigRecord({"kind": header.kind, "header": header.model_dump_json()})
        state[_HEADER] = ConfigRecord({"step": step + 1})
        state[_STATE] = ArrayRecord({name: Array(tensor.numpy()) for name, tensor in flatten(after).items()})

    def decode(self, start: Any, content: Any, node: int) -> Any:
        """Decode a reply's update, and return the reply with the client's arrays, as far as the codec preserves them.

        Args:
            start: the ArrayRecord that the client has received.
            content: the reply, a RecordDict.
            node: the client's node id.

        Raises:
            QuorateError: if it holds no message of the codec.
        """
        key, arrays = single_array_record(content)
        header = cast(EncodedUpdateHeader, read_record(content, (EncodedUpdateHeader,))[0])
        encoded = arrays.get(_ENCODED)
        if encoded is None:
            raise MalformedMessage("arrays without an encoded update")
        before, exchange, data = flatten_floats(start), Exchange(self.codec), bytes(encoded.data)
        validate_tensors(header.tensors, header.bytes, data, {UPDATE: exchange.emits(before)})
        message = read_tensors(header.tensors, data)[UPDATE]
        floats = unflatten_floats(start, before - exchange.decode(message, before, self._context(header.step, node)))
        whole = ArrayRecord({name: arrays.get(name, array) for name, array in floats.items()})
        others = {name: each for name, each in content.items() if name not in (key, _HEADER)}
        return RecordDict({**others, key: whole})


def _tensors(arrays: Any) -> Mapping[str, Tensor]:
    """Copy Flower arrays into tensors, by name."""
    return {name: torch.from_numpy(np.array(array.numpy())) for name, array in arrays.items()}


def single_array_record(content: Any) -> tuple[str, Any]:
    """Return the name and the ArrayRecord of a RecordDict that holds exactly one.

    Raises:
        RunError: if it holds none, or several.
    """
    records = list(content.array_records.items())
    if len(records) != 1:
        raise RunError(f"a message with {len(records)} ArrayRecords instead of one", "put all arrays in one")
    return cast("tuple[str, Any]", records[0])


def _float_arrays(arrays: Any) -> dict[str, Any]:
    """Return the floating-point entries of Flower arrays as NumPy arrays, by name."""
    return {name: held for name, array in arrays.items() if (held := array.numpy()).dtype.kind == "f"}


def flatten_floats(arrays: Any) -> Tensor:
    """Return all floats of an ArrayRecord as one vector (d,) of float32, in the order of their names."""
    parts = [
        torch.from_numpy(np.array(held, dtype=np.float32)).reshape(-1)
        for _, held in sorted(_float_arrays(arrays).items())
    ]
    return torch.cat(parts) if parts else torch.zeros(0)


def unflatten_floats(arrays: Any, vector: Tensor) -> Any:
    """Return the ArrayRecord with its float arrays filled from a vector (d,); see `flatten_floats`.

    The arrays keep their own dtypes.
    """
    offset, new = 0, dict[str, Any]()
    for name, held in sorted(_float_arrays(arrays).items()):
        part = vector[offset : offset + held.size].numpy().astype(held.dtype).reshape(held.shape)
        new[name], offset = Array(np.ascontiguousarray(part)), offset + held.size
    return ArrayRecord({name: new.get(name, array) for name, array in arrays.items()})


def with_floats(arrays: Any, floats: Any) -> Any:
    """Return the ArrayRecord with its float arrays replaced by those of the same name in `floats`."""
    return ArrayRecord({name: floats[name] if name in _float_arrays(arrays) else each for name, each in arrays.items()})


def array_schema(arrays: Any) -> dict[str, tuple[str, tuple[int, ...]]]:
    """Return dtype and shape of each array, by name."""
    return {name: (array.dtype, tuple(array.shape)) for name, array in arrays.items()}
