from __future__ import annotations

import asyncio
import random
from contextlib import suppress

import pytest
import torch

from quorate.loops._federation import session
from quorate.loops._federation.session import Session
from quorate.loops._federation.wire import Alive, Head, Piece, Position
from quorate.network.frames import unframe
from quorate.programs._rounds.messages import Call, Packet

MODEL = 1 << 22


def make_packet(number, size):
    content = torch.randint(256, (size,), dtype=torch.uint8, generator=torch.Generator().manual_seed(number))
    return Packet(Call(step=number), {"content": (content,)} if size else {})


async def carry(sender, receiver, arriving=1000, lost=0):
    """Pass some frames, lose further ones, and break; return the packets and the bytes that have arrived."""
    frames = []

    async def send(data):
        frames.append(data)
        if len(frames) > arriving + lost:
            raise ConnectionError

    writing = asyncio.create_task(sender.write(send))
    await asyncio.sleep(0)
    writing.cancel()
    with suppress(ConnectionError, asyncio.CancelledError):
        await writing
    arrivals = [receiver.read(*unframe(each, (Head, Piece, Alive))) for each in frames[:arriving]]
    return [each.packet for each in arrivals if each], sum(map(len, frames[:arriving]))


@pytest.mark.parametrize("seed", range(5))
def test_packets_arrive_once_and_in_order_however_often_the_stream_breaks(seed):
    async def run():
        draws = random.Random(seed)
        sender, receiver = (Session(1, MODEL, 5.0) for _ in range(2))
        packets = [make_packet(number, draws.choice([0, 10, 1 << 16, 1_500_000])) for number in range(12)]
        for each in packets:
            sender.put(each)
        arrived, traffic = [], 0
        for _ in range(150):
            new, size = await carry(sender, receiver, draws.randrange(5), draws.randrange(4))
            arrived += new
            traffic += size
            assert sender.resume(receiver.reader.position)
        assert [each.header for each in arrived] == [each.header for each in packets]
        for one, other in zip(arrived, packets, strict=True):
            assert not other.tensors or torch.equal(*one.tensors["content"], *other.tensors["content"])
        assert traffic < sum(each.count_bytes() for each in packets) + 5000

    asyncio.run(run())


def test_a_large_packet_is_kept_until_it_is_confirmed():
    async def run():
        sender, receiver = (Session(1, MODEL, 5.0) for _ in range(2))
        sender.put(make_packet(0, 1000))
        await carry(sender, receiver)
        assert not sender.has_large_transfer
        sender.put(make_packet(1, MODEL))
        await carry(sender, receiver, arriving=2)
        assert (sender.has_large_transfer, receiver.has_large_transfer) == (True, True)
        sender.resume(receiver.reader.position)
        await carry(sender, receiver)
        assert (sender.has_large_transfer, receiver.has_large_transfer) == (True, False)
        await carry(receiver, sender)
        assert not sender.has_large_transfer
        assert [sender.resume(Position(each, None)) for each in (1, 3, 2)] == [False, False, True]

    asyncio.run(run())


def test_packets_that_nobody_confirms_do_not_pile_up(monkeypatch):
    async def run():
        sender, receiver = (Session(1, MODEL, 5.0) for _ in range(2))
        for number in range(9):
            sender.put(make_packet(number, 100_000))
        await carry(sender, receiver)
        assert [sender.resume(Position(each, None)) for each in (5, 6)] == [False, True]

    monkeypatch.setattr(session, "_MOST_IN_FLIGHT", 250_000)
    asyncio.run(run())
