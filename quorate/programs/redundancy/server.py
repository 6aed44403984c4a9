"""The exchange of results under a redundancy code with a server, which is the last rank."""

from __future__ import annotations

from collections.abc import Collection

from torch import Tensor

from quorate.core.messages import Ragged
from quorate.core.node import Node
from quorate.exchange.redundancy_codes import Code, Decoded
from quorate.programs.redundancy.coded_exchange import _unpack_results, as_message

_RESULT, _PARAMETERS = 1, 2  # tags


async def ask_server(
    node: Node, result: Tensor | None, emits: Tensor, parameters: Tensor, fault_counts: Tensor
) -> tuple[Tensor, Tensor]:
    """Send this worker's result to the server, and return the new parameters (d,) and fault counts (n,).

    Args:
        result: the encoded result; None if the worker sends an empty message.
        emits: a template with a result's shape (m,) and dtype.
    """
    server = node.size - 1
    reply = node.recv(server, (parameters, fault_counts), _PARAMETERS)
    message, _ = as_message(result, emits)
    await node.send(server, message, _RESULT)
    _, (parameters, fault_counts) = await reply
    return parameters, fault_counts


async def receive_and_decode(node: Node, code: Code, emits: Tensor, like: Tensor, excluded: Collection[int]) -> Decoded:
    """Receive the results of all workers, and decode them; see `gather_and_decode`."""
    coming = [node.recv(rank, Ragged((emits,)), _RESULT) for rank in range(node.size - 1)]
    messages = [(await each)[1] for each in coming]
    return await node.compute(code.decode, _unpack_results(messages, excluded), like)


async def send_to_workers(node: Node, parameters: Tensor, fault_counts: Tensor) -> None:
    """Send the new parameters (d,) and fault counts (n,) to each worker directly, since a relay could change them."""
    for sending in [node.send(rank, (parameters, fault_counts), _PARAMETERS) for rank in range(node.size - 1)]:
        await sending
