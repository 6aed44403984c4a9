"""The client and the model's owner in a two-party prediction, each on a rank of its own.

The owner tells the client the layers of the model, but not their weights. Both must follow the protocol (semi-honest).
See `quorate.privacy.two_party`.
"""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core.errors import DataError, RunError
from quorate.core.messages import RAGGED_BYTES, Ragged
from quorate.core.node import Node
from quorate.privacy.private_prediction import layers
from quorate.privacy.private_prediction.conversion import convert_model
from quorate.privacy.private_prediction.description import FIELDS, MAX_LAYERS, describe_layers, from_description
from quorate.privacy.private_prediction.shares import Stream
from quorate.privacy.two_party.channel import Channel, Steps
from quorate.privacy.two_party.plan import Plan, plan_layers, plan_model, require_inputs
from quorate.privacy.two_party.protocol import predict_as_client, predict_as_owner
from quorate.privacy.two_party.transfer_extension import start_receiver, start_sender
from quorate.programs.private_prediction.client_inputs import (
    Encoder,
    RefusedInputs,
    announce_schema,
    prepare_inputs,
    send_schema,
)
from quorate.programs.private_prediction.roles import (
    COUNT,
    MAX_NUMBERS,
    MODEL,
    ROUND,
    Offer,
    Outcome,
    draw_key,
    receive_count,
)

CLIENT, OWNER = range(2)
RANKS = 2

_DESCRIPTION = Ragged(
    torch.empty(*sizes, dtype=torch.int64, device="meta") for sizes in ((MAX_LAYERS, FIELDS), (4,), (2,))
)
_BYTES = Ragged((torch.empty(RAGGED_BYTES, dtype=torch.uint8, device="meta"),))


async def two_party_prediction(node: Node, given: Offer | Tensor | Encoder) -> Outcome:
    """Predict the classes of the client's inputs.

    An input for which a value between two layers is too large gets the class -1. Raising an error here would tell the
    owner about it; `quorate.privacy.two_party.protocol.require_classes` does so afterwards.

    Args:
        node: Rank 0, which is the client, or rank 1, which is the model's owner.
        given: The client's inputs (n, ...) or their encoder, or the owner's model.

    Raises:
        RunError: if there are not two ranks, a rank is given the other one's input, or a layer is not supported.
        RefusedInputs: if the inputs are not like the model's, or one is too large or not finite.
    """
    if node.size != RANKS:
        raise RunError(f"two-party prediction needs {RANKS} ranks, not {node.size}", "a client, and the model's owner")
    if node.rank == CLIENT and (isinstance(given, Tensor) or callable(given)):
        return await _run_client(node, given)
    if node.rank == OWNER and isinstance(given, Offer):
        return await _run_owner(node, given)
    raise RunError(f"rank {node.rank} was given a {type(given).__name__}", "a tensor for rank 0, an Offer for rank 1")


async def _run_client(node: Node, given: Tensor | Encoder) -> Outcome:
    """Run the client's role: receive the plan, validate the inputs, and predict their classes batch by batch."""
    plan, announced = await _receive_plan(node)
    x = await prepare_inputs(node, OWNER, announced, given)
    try:
        require_inputs(plan, x)
    except DataError as error:
        raise RefusedInputs(error) from None
    began, channel = node.now(), Channel()
    await node.send(OWNER, (torch.tensor([len(x)]),), COUNT)
    receiver, _ = await _run_steps(node, channel, start_receiver(channel, Stream(draw_key(node, "client"))))
    batches = [
        await _run_steps(node, channel, predict_as_client(receiver, plan, part)) for part in x.split(plan.batch_size())
    ]
    return Outcome(torch.cat([classes for classes, _ in batches]), rounds=batches[0][1], seconds=node.now() - began)


async def _run_owner(node: Node, offer: Offer) -> Outcome:
    """Run the owner's role: describe the model to the client, and answer its requests batch by batch."""
    plan = await node.compute(plan_model, offer.model, offer.shape, offer.largest_input)
    description = describe_layers(layers.extract_layers(convert_model(offer.model, offer.shape), owner=False))
    bits = announce_schema(plan.input_bits, offer.schema)
    await node.send(CLIENT, Ragged((description, torch.tensor(plan.shape), bits)), MODEL)
    await send_schema(node, CLIENT, offer.schema)
    count, channel, batch = await receive_count(node), Channel(), plan.batch_size()
    sender, _ = await _run_steps(node, channel, start_sender(channel, Stream(draw_key(node, "owner"))))
    for start in range(0, count, batch):
        await _run_steps(node, channel, predict_as_owner(sender, plan, min(batch, count - start)))
    return Outcome()


async def _receive_plan(node: Node) -> tuple[Plan, Tensor]:
    """Receive and validate the owner's model description.

    Return the plan, and the tensor that may announce a schema.
    """
    _, (rows, sides, bits) = await node.recv(OWNER, _DESCRIPTION, MODEL)
    plan = plan_layers(from_description(rows), tuple(sides.tolist()), int(bits[:1].sum()))
    numbers = max(stage.rows * stage.product.depth for stage in plan.stages)
    if numbers > MAX_NUMBERS:
        raise RunError(
            f"a layer of the owner's model takes {numbers} values for one input, but at most {MAX_NUMBERS} are"
            " supported"
        )
    return plan, bits


async def _run_steps[T](node: Node, channel: Channel, steps: Steps[T]) -> tuple[T, int]:
    """Run a party's steps, sending and receiving their messages; return the result, and the message count both ways."""
    other, messages = CLIENT + OWNER - node.rank, 0
    while True:
        message, results = await node.compute(_advance, channel, steps)
        if len(message):
            await node.send(other, Ragged((message,)), ROUND)
            messages += 1
        if results:
            return results[0], messages
        _, (received,) = await node.recv(other, _BYTES, ROUND)
        channel.receive(received.numpy())
        messages += 1


def _advance[T](channel: Channel, steps: Steps[T]) -> tuple[Tensor, list[T]]:
    """Run the steps until they need a message.

    Return the outgoing bytes and, if the steps have ended, their result in a list.
    """
    results = []
    try:
        next(steps)
    except StopIteration as stop:
        results.append(stop.value)
    return torch.from_numpy(channel.flush()), results
