from __future__ import annotations

import asyncio
import random
from contextlib import suppress

import pytest
import torch

from quorate.loops.federation import session, wire
from quorate.loops.federation.session import Session
from quorate.loops.federation.wire import Alive, Head, Piece, Position
from quorate.network.frames import Spec, unframe
from quorate.programs.rounds.messages import Call, Packet
from tests.loops.federation.server.stand_ins import Clock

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


@pytest.mark.integration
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


@pytest.fixture
def clock(monkeypatch):
    return Clock(monkeypatch, session, wire)


def read_head(receiver, size):
    spec = Spec(name="content", ragged=False, tensors=(("uint8", (size,)),))
    receiver.read(Head(header={"kind": "call", "step": 1}, tensors=(spec,)), memoryview(b""))


def read_piece(receiver, size):
    return receiver.read(Piece(), memoryview(bytes(size)))


@pytest.mark.parametrize(("model", "large"), [(4 << 20, 1 << 20), (24 << 20, 3 << 20), (1 << 30, 16 << 20)])
def test_a_transfer_is_large_from_an_eighth_of_the_model_within_1_to_16_mib(model, large):
    for size, expected in ((large - 64, False), (large, True)):
        receiver = Session(1, model, 5.0)
        read_head(receiver, size)
        assert receiver.has_large_transfer == expected


def test_the_timeout_is_eight_times_the_longest_gap_within_the_present_packet(clock):
    receiver = Session(1, MODEL, 5.0)
    for _ in range(2):
        clock.now += 100
        read_head(receiver, 256)
        timeouts = []
        for gap in (1, 6, 2, 9):
            clock.now += gap
            read_piece(receiver, 64)
            timeouts.append(receiver.patience)
        assert timeouts == [30, 48, 48, 10]  # at least `stall`; between packets, two heartbeats


def test_an_outage_counts_neither_as_a_gap_nor_as_the_time_of_a_transfer(clock):
    receiver = Session(1, MODEL, 5.0)
    read_head(receiver, 192)
    clock.now += 2
    read_piece(receiver, 64)
    clock.now += 100
    receiver.resume(Position(0, None))
    clock.now += 1
    read_piece(receiver, 64)
    assert receiver.patience == 30
    assert read_piece(receiver, 64).seconds == 3


def test_packets_are_confirmed_after_each_mebibyte_and_with_each_heartbeat(clock):
    began = clock.now
    confirmed = []

    async def send(data):
        confirmed.append((clock.now - began, unframe(data, (Alive,))[0].packets))

    async def run():
        receiver = Session(1, MODEL, 5.0)
        writing = asyncio.create_task(receiver.write(send))
        size = (512 - 8) << 10  # a header counts as 8 KiB
        for _ in range(5):
            read_head(receiver, size)
            read_piece(receiver, size)
            await asyncio.sleep(1)
        await asyncio.sleep(4)
        writing.cancel()

    clock.run(run())
    assert confirmed == [(1, 2), (3, 4), (8, 5)]


def test_repeated_packets_count_once_for_the_limit_of_unconfirmed_bytes(clock, monkeypatch):
    async def run():
        sender = Session(1, MODEL, 5.0)
        for number in range(4):
            sender.put(make_packet(number, 64))
        for _ in range(3):
            await carry(sender, None, arriving=0, lost=100)
            assert not sender.resume(Position(0, None))
            assert sender.resume(Position(1, 0))
            assert sender.has_large_transfer

    monkeypatch.setattr(session, "_MOST_IN_FLIGHT", 2 * (8192 + 64))
    clock.run(run())


def test_a_confirmation_of_packets_that_were_never_sent_is_ignored():
    sender = Session(1, MODEL, 5.0)
    sender.read(Alive(packets=3), memoryview(b""))
    assert sender.resume(Position(0, None))
