"""The roles of the client, the two servers and the model's owner in a private prediction, each on its own rank.

The owner tells all ranks the layers of the model, but not their weights. The parties must follow the protocol
(semi-honest), and no two of owner and servers may collude. Keys travel on the connections, which must be encrypted, as
those of federations are.

Counted in communication rounds, a linear layer takes 1, a ReLU 3, 2 x 2 max pooling 4, and the argmax over ten classes
3. The client sends each server 8 bytes per input value.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from math import prod

import torch
from torch import Tensor, nn

from quorate.core.errors import DataError, RunError
from quorate.core.messages import Message, Ragged
from quorate.core.node import Node
from quorate.privacy.private_prediction import layers, protocol
from quorate.privacy.private_prediction.comparisons import Rounds
from quorate.privacy.private_prediction.conversion import convert_model
from quorate.privacy.private_prediction.description import FIELDS, MAX_LAYERS, describe_layers, from_description
from quorate.privacy.private_prediction.shares import KEY_BYTES, Dealer, Holder, Stream
from quorate.programs.private_prediction.client_inputs import Encoder, announce_schema, prepare_inputs, send_schema

CLIENT, FIRST, SECOND, OWNER = range(4)
"""The ranks of the client, the two helper servers and the model's owner."""
RANKS = 4

MODEL, COUNT, KEY, WEIGHTS, DEALT, INPUTS, ROUND, CLASSES = range(1, 9)  # tags

MAX_INPUTS = 1 << 24
"""The largest number of inputs of one prediction."""
MAX_NUMBERS = 1 << 27
"""The largest number of values in a batch of inputs."""
_DESCRIPTION = Ragged(
    torch.empty(*sizes, dtype=torch.int64, device="meta") for sizes in ((MAX_LAYERS, FIELDS), (4,), (2,))
)


@dataclass(frozen=True)
class Outcome:
    """A rank's result of a private prediction: the classes on the client, and cost statistics.

    Args:
        classes: (n,), on the client; None elsewhere.
        rounds: messages that one server has sent to the other, one after the other, for each batch; between two
            parties, the messages of the first batch in both directions.
        dealt: bytes that the owner has sent to a server: for the weights, and for all inputs.
        seconds: the time from the client's first masked input to its last class.
    """

    classes: Tensor | None = None
    rounds: int = 0
    dealt: tuple[int, int] = (0, 0)
    seconds: float = 0.0


@dataclass(frozen=True)
class Offer:
    """A model that its owner offers for private prediction, with its input shape and protocol settings.

    Args:
        model: A trained, sequential classifier. A single output is taken for the logit of class 1, or after a final
            `Sigmoid` for its probability.
        shape: the shape of one input.
        batch: inputs that are computed together by the three-party protocol.
        largest_input: The largest magnitude among the model's usual inputs. The two-party protocol takes inputs below
            128 if it is at most 16, and otherwise below 2048, which costs more.
        schema: A description of how inputs are encoded, which the client receives; None: nothing is shared.
    """

    model: nn.Module
    shape: tuple[int, ...]
    batch: int = 100
    largest_input: float = 1.0
    schema: bytes | None = None


async def private_prediction(node: Node, given: Offer | Tensor | Encoder | None = None) -> Outcome:
    """Predict the classes of the client's inputs.

    Args:
        node: rank 0 is the client, 1 and 2 are the servers, and 3 is the model's owner.
        given: the owner's model, or the client's inputs (n, ...) or their encoder; None for a server.

    Raises:
        RunError: if there are not four ranks, or a layer is not supported.
        DataError: if the inputs are not like the model's, or one is too large or not finite.
    """
    if node.size != RANKS:
        raise RunError(f"private prediction needs {RANKS} ranks, not {node.size}", "client, two servers, model's owner")
    if node.rank == OWNER:
        assert isinstance(given, Offer)
        return await _run_owner(node, given)
    _, received = await node.recv(OWNER, _DESCRIPTION, MODEL)
    parts, shape, batch = _parse_description(received)
    if node.rank == CLIENT:
        assert given is not None
        assert not isinstance(given, Offer)
        return await _run_client(node, await prepare_inputs(node, OWNER, received[2], given), shape, batch)
    return await _run_server(node, parts, _batch_shapes(await receive_count(node), shape, batch))


def _parse_description(received: Message) -> tuple[Sequence[layers.Plain], tuple[int, ...], int]:
    """Validate the owner's model description, and return the layers, the input shape and the batch size.

    Raises:
        RunError: if the description is invalid.
    """
    rows, sides, sizes = received
    parts, shape = from_description(rows), tuple(sides.tolist())
    batch = int(sizes[0]) if len(sizes) else 0
    if min((batch, *shape)) < 1 or prod((batch, *shape)) > MAX_NUMBERS:
        raise RunError(f"the model's owner wants batches of {batch} inputs of shape {shape}", "smaller batches")
    return parts, shape, batch


async def _run_client(node: Node, x: Tensor, shape: tuple[int, ...], batch: int) -> Outcome:
    """Run the client's role: send masked inputs to both servers, and combine their shares into classes."""
    try:
        protocol.require_inputs(x)
    except DataError:  # its text names a value, and the other ranks receive the reason, too
        raise DataError("the client has no inputs that private prediction can take") from None
    if x.shape[1:] != shape:
        raise DataError(f"an input has shape {tuple(x.shape[1:])}, but the model takes {shape}")
    key, count = draw_key(node, "inputs"), torch.tensor([len(x)])
    for rank in (FIRST, SECOND, OWNER):
        await node.send(rank, (count,), COUNT)
    await node.send(OWNER, (_key_to_tensor(key),), KEY)
    stream, found, began = Stream(key), [], node.now()
    for part in x.split(batch):
        masked = await node.compute(protocol.masked_inputs, part, stream)
        sending = [node.send(server, (masked,), INPUTS) for server in (FIRST, SECOND)]
        for each in sending:
            await each
        shares = [await _receive_bytes(node, server, CLASSES) for server in (FIRST, SECOND)]
        found.append(await node.compute(protocol.reconstruct_classes, *shares, len(part)))
    return Outcome(torch.cat(found), seconds=node.now() - began)


async def _run_owner(node: Node, offer: Offer) -> Outcome:
    """Run the owner's role: describe the model, share its weights, and deal correlated randomness for each batch."""
    parts = layers.extract_layers(convert_model(offer.model, offer.shape), owner=True)
    sides = torch.tensor(offer.shape, dtype=torch.int64)
    for rank in (CLIENT, FIRST, SECOND):
        sizes = announce_schema(offer.batch, offer.schema if rank == CLIENT else None)
        await node.send(rank, Ragged((describe_layers(parts), sides, sizes)), MODEL)
    await send_schema(node, CLIENT, offer.schema)
    shapes = _batch_shapes(await receive_count(node), offer.shape, offer.batch)
    _, (of_client,) = await node.recv(CLIENT, (torch.empty(KEY_BYTES, dtype=torch.uint8),), KEY)
    keys = draw_key(node, "first server"), draw_key(node, "second server")
    for server, key in zip((FIRST, SECOND), keys, strict=True):
        await node.send(server, (_key_to_tensor(key),), KEY)
    dealer, stream = Dealer(keys, draw_key(node, "owner")), Stream(_key_to_bytes(of_client))
    prepared = await node.compute(protocol.share_weights, dealer, parts)
    weights, dealt = dealer.take_outgoing(), 0
    await node.send(SECOND, Ragged((weights,)), WEIGHTS)
    for shape in shapes:
        await node.compute(protocol.deal, dealer, prepared, shape, stream)
        sent = dealer.take_outgoing()
        dealt += len(sent)
        await node.send(SECOND, Ragged((sent,)), DEALT)
    return Outcome(dealt=(len(weights), dealt))


async def _run_server(node: Node, parts: Sequence[layers.Plain], shapes: Sequence[tuple[int, ...]]) -> Outcome:
    """Run a server's role: evaluate the model on each masked batch with the other server.

    The server sends its share of each result to the client.
    """
    _, (key,) = await node.recv(OWNER, (torch.empty(KEY_BYTES, dtype=torch.uint8),), KEY)
    holder = Holder(node.rank - FIRST, _key_to_bytes(key))
    if node.rank == SECOND:
        holder.receive(await _receive_bytes(node, OWNER, WEIGHTS))
    prepared, rounds = await node.compute(protocol.take_weights, holder, parts), 0
    for shape in shapes:
        if node.rank == SECOND:
            holder.receive(await _receive_bytes(node, OWNER, DEALT))
        _, (masked,) = await node.recv(CLIENT, (torch.empty(shape, dtype=torch.int64),), INPUTS)
        share, rounds = await _run_rounds(node, protocol.evaluate(holder, prepared, masked))
        await node.send(CLIENT, Ragged((share,)), CLASSES)
    return Outcome(rounds=rounds)


async def _run_rounds(node: Node, steps: Rounds) -> tuple[Tensor, int]:
    """Run a server's rounds with the other server; return its share of the result, and the number of rounds."""
    other, received, rounds = FIRST + SECOND - node.rank, None, 0
    while True:
        own, ended = await node.compute(_advance_rounds, steps, received)
        if ended:
            return own, rounds
        sending = node.send(other, (own,), ROUND)
        _, (received,) = await node.recv(other, _receive_template(own), ROUND)
        await sending
        rounds += 1


def _advance_rounds(steps: Rounds, received: Tensor | None) -> tuple[Tensor, bool]:
    """Advance a server's generator; return the next message or the final result, and whether it has finished."""
    try:
        return (next(steps) if received is None else steps.send(received)), False
    except StopIteration as stop:
        return stop.value, True


async def receive_count(node: Node) -> int:
    """Receive the number of the client's inputs, and check it."""
    _, (count,) = await node.recv(CLIENT, (torch.empty(1, dtype=torch.int64),), COUNT)
    if not 0 < int(count) <= MAX_INPUTS:
        raise RunError(f"the client announces {int(count)} inputs, not 1 to {MAX_INPUTS}")
    return int(count)


async def _receive_bytes(node: Node, src: int, tag: int) -> Tensor:
    """Receive a uint8 tensor whose length only the sender knows."""
    like = Ragged((torch.empty(0, dtype=torch.uint8),))
    return (await node.recv(src, like, tag))[1][0]


def draw_key(node: Node, purpose: str) -> bytes:
    """Return 32 bytes that no other rank can predict; in a simulation they follow from the seed."""
    return sha256(repr((purpose, [node.secret().seed for _ in range(5)])).encode()).digest()


def _batch_shapes(count: int, shape: tuple[int, ...], batch: int) -> list[tuple[int, ...]]:
    """Return the shapes of all batches."""
    return [(min(batch, count - start), *shape) for start in range(0, count, batch)]


def _receive_template(tensor: Tensor) -> Message:
    """Return an empty message with a tensor's shape and dtype, to receive into."""
    return (torch.empty_like(tensor),)


def _key_to_tensor(key: bytes) -> Tensor:
    return torch.frombuffer(bytearray(key), dtype=torch.uint8)


def _key_to_bytes(key: Tensor) -> bytes:
    return bytes(key.tolist())
