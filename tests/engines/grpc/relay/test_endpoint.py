from __future__ import annotations

import asyncio

import pytest
import torch

from quorate.core.errors import RunError
from quorate.core.messages import Ragged
from quorate.core.node import Departed
from quorate.engines.grpc.relay.endpoint import Endpoint
from quorate.engines.grpc.relay.protocol import WINDOW, Credit, Envelope, Part, window_cost
from quorate.network.frames import MalformedMessage
from quorate.network.serialization import message_specs
from tests.engines.grpc.relay.ranks import CHUNK, endpoints
from tests.tiny import randn


def on_loop(test):
    """Run a test on an event loop."""

    def run():
        asyncio.run(asyncio.wait_for(test(), 20))

    return run


async def settled():
    """Let everything happen that can."""
    for _ in range(200):
        await asyncio.sleep(0)


def envelope(*tensors, tag=1):
    spec = message_specs({"message": tensors})[0]
    return Envelope(src=1, dst=0, tag=tag, tensors=spec)


@on_loop
async def test_a_sender_waits_until_a_slow_receiver_expects_its_message():
    one, other = endpoints(2)
    large = randn(4 * WINDOW * CHUNK // 4)
    sent = one.send(1, (large,), 1)
    await settled()
    assert not sent.done()
    waiting = sum(window_cost(content) for _, content in other._peers[0].arrived)
    assert WINDOW * CHUNK / 2 < waiting <= WINDOW * CHUNK
    _, (received,) = await asyncio.wrap_future(other.receive(0, (large,), 1))
    assert torch.equal(received, large)
    assert sent.done()


@on_loop
async def test_memory_is_allocated_for_expected_shapes_only():
    seen = []
    one = Endpoint(0, 2, lambda *message: None, CHUNK, on_invalid=lambda src, error: seen.append((src, error.problem)))
    huge = envelope(torch.empty(1 << 50, device="meta"))
    one.handle_frame(huge, b"")
    assert not seen  # it waits, without memory
    one.receive(1, (torch.zeros(3),), 1)
    await settled()
    assert seen == [(1, f"float32[{1 << 50}] instead of float32[3] (tag 1)")]


@on_loop
async def test_messages_that_break_the_protocol_are_reported():
    flood = [(envelope(torch.zeros(1), tag=9), bytes(CHUNK))] * (WINDOW + 1)
    cases = {
        "a message part without a preceding header": [(Part(src=1, dst=0), b"1234")],
        "more data than it had credit for": flood,
        "more flow-control credit than its window allows": [(Credit(src=1, dst=0, bytes=1), b"")],
        "a message whose length differs from the announced one": [(envelope(torch.zeros(1)), b"12345")],
        "a new message before the previous one was complete": [
            (envelope(torch.zeros(2)), b"1234"),
            (envelope(torch.zeros(2)), b"1234"),
        ],
    }
    for problem, messages in cases.items():
        seen = []
        one = Endpoint(0, 2, lambda *message: None, CHUNK, on_invalid=lambda src, error, seen=seen: seen.append(error))
        for like in (torch.zeros(1), torch.zeros(2)):
            if any(getattr(header, "tensors", None) == envelope(like).tensors for header, _ in messages):
                one.receive(1, (like,), 1)
        await settled()
        for header, content in messages:
            one.handle_frame(header, content)
        assert {error.problem for error in seen} == {problem}
    with pytest.raises(MalformedMessage, match="rank 7, which does not exist"):
        one.mark_departed(7, "why")


@on_loop
async def test_what_a_rank_has_sent_before_it_left_is_received():
    one, other, third = endpoints(3)
    one.send(1, (torch.ones(2),), 1)
    await settled()
    for endpoint in (other, third):
        endpoint.mark_departed(0, "it was unplugged")
    assert (await asyncio.wrap_future(other.receive(None, (torch.zeros(2),), 1)))[0] == 0
    for src in (None, 0, 0):
        with pytest.raises(Departed, match="rank 0 has left: it was unplugged"):
            await asyncio.wrap_future(other.receive(src, (torch.zeros(2),), 1))
    with pytest.raises(Departed):
        await asyncio.wrap_future(other.send(0, (torch.zeros(2),), 1))
    again = other.receive(None, (torch.zeros(2),), 1)
    await settled()
    assert not again.done()  # rank 2 may still send one
    third.send(1, (torch.ones(2),), 1)
    assert (await asyncio.wrap_future(again))[0] == 2


@on_loop
async def test_after_an_error_all_calls_raise_it():
    one, _ = endpoints(2)
    calls = [one.receive(1, (torch.zeros(1),), 1), one.send(1, (randn(4 * WINDOW * CHUNK),), 2)]
    await settled()
    one.fail(RunError("the server is gone"))
    for call in [*calls, one.receive(None, (torch.zeros(1),), 3), one.send(1, (torch.zeros(1),), 3)]:
        with pytest.raises(RunError, match="the server is gone"):
            await asyncio.wrap_future(call)


@on_loop
async def test_ragged_messages_have_at_most_the_expected_rows():
    one, other = endpoints(2)
    one.send(1, Ragged([torch.arange(5)]), 1)
    received = await asyncio.wrap_future(other.receive(0, Ragged([torch.arange(0)]), 1))
    assert received[1][0].tolist() == [0, 1, 2, 3, 4]
    one.send(1, Ragged([torch.arange(5)]), 2)
    with pytest.raises(RunError, match=r"rank 0 has sent int64\[5\] instead of int64\[\*\]"):
        await asyncio.wrap_future(other.receive(0, Ragged([torch.arange(4)]), 2))
