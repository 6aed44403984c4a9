from __future__ import annotations

import pytest
import torch

from quorate.loops.federation import wire
from quorate.loops.federation.wire import Head, PacketReader, Piece, iterate_frames
from quorate.network.frames import MalformedMessage, Spec, unframe
from quorate.programs.rounds.messages import Packet, Schedule, Update
from tests.loops.federation.server.stand_ins import Clock

UPDATE = Update(
    sequence=3, version=2, step=8, fragments=(1,), schedule=Schedule(rates=(0.5,), numbers={"0.last_epoch": 3})
)
FIELDS = {"kind": "update", "sequence": 1, "version": 0, "step": 1}
EMPTY = memoryview(b"")


def test_a_packet_arrives_whole_after_its_header():
    tensors = {"1.0": (torch.arange(300_000).to(torch.uint8), torch.rand(77)), "buffers": (torch.empty(0),)}
    reader = PacketReader(100_000)
    frames = list(iterate_frames(Packet(UPDATE, tensors)))
    assert len(frames) == 4
    for data in frames[:-1]:
        assert reader.add(*unframe(data, (Head, Piece))) is None
        assert reader.header == UPDATE
    arrival = reader.add(*unframe(frames[-1], (Head, Piece)))
    assert (arrival.packet.header, reader.header) == (UPDATE, None)
    assert 0 < arrival.seconds < 60
    torch.testing.assert_close(dict(arrival.packet.tensors), tensors, rtol=0, atol=0)


def make_head(dtype="float32", shape=(4,), **fields):
    return Head(header=FIELDS | fields, tensors=(Spec(name="0.0", ragged=False, tensors=((dtype, shape),)),))


@pytest.mark.parametrize(
    ("messages", "says"),
    [
        ([(Piece(), EMPTY)], "wrong order"),
        ([(make_head(), EMPTY), (make_head(), EMPTY)], "wrong order"),
        ([(make_head(), EMPTY), (Piece(), memoryview(bytes(17)))], "more than the 16 bytes"),
        ([(make_head(shape=(1 << 19,)), EMPTY)], "a packet of over"),
        ([(make_head(shape=(1 << 40, 1 << 40, 0)), EMPTY)], "a packet of over"),
        ([(make_head(dtype="object"), EMPTY)], "unknown dtype"),
        ([(make_head(speed=float("nan")), EMPTY)], "invalid header"),
        ([(make_head(kind="pickle"), EMPTY)], "invalid header"),
    ],
)
def test_invalid_frames_are_refused(messages, says):
    reader = PacketReader(100)
    *before, last = messages
    for each in before:
        reader.add(*each)
    with pytest.raises(MalformedMessage, match=says):
        reader.add(*last)


@pytest.mark.parametrize(("outage", "seconds"), [(7, 5), (50, 2)])
def test_a_packet_continues_after_its_head_and_its_time_leaves_out_the_outage(monkeypatch, outage, seconds):
    clock = Clock(monkeypatch, wire)
    packet = Packet(UPDATE, {"0.0": (torch.ones(64),)})
    reader = PacketReader(100)
    reader.add(*unframe(next(iterate_frames(packet)), (Head,)))
    assert (reader.position, reader.size) == ((0, 0), 256)
    clock.now += 10
    reader.skip_outage(outage)
    clock.now += 2
    (rest,) = iterate_frames(packet, 0)
    assert reader.add(*unframe(rest, (Piece,))).seconds == seconds
    assert (reader.position, reader.size) == ((1, None), 0)
