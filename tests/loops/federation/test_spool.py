"""Packets beyond a budget lie in files, whose pages a process does not keep."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import pytest
import torch

from quorate.core.errors import RunError
from quorate.loops.federation.spool import Spool
from quorate.loops.federation.wire import Head, PacketReader, Piece, iterate_frames
from quorate.network.frames import unframe
from quorate.programs.rounds.messages import Packet, Upload

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the tests read /proc")


def describe_mapping(tensor):
    """Return whether a tensor's memory is a deleted file, and the resident bytes of its mapping."""
    lines = iter(Path("/proc/self/smaps").read_text().splitlines())
    for line in lines:
        start, dash, stop = line.split()[0].partition("-")
        if dash and int(start, 16) <= tensor.data_ptr() < int(stop, 16):
            resident = next(each for each in lines if each.startswith("Rss:"))
            return line.endswith("(deleted)"), 1024 * int(resident.split()[1])
    raise AssertionError("the tensor is not mapped")


def test_only_bytes_beyond_the_budget_are_in_files():
    spool = Spool(1000)
    view = spool.allocate(600)[100:]
    assert not describe_mapping(view)[0]
    assert describe_mapping(second := spool.allocate(600))[0]
    del view
    assert not describe_mapping(third := spool.allocate(600))[0]
    assert len(second) == len(third) == 600


def test_a_large_packet_arrives_without_staying_in_memory():
    model = torch.randn(1 << 20)
    reader = PacketReader(model.nbytes, Spool(1000))
    for frame in iterate_frames(Packet(Upload(), {"parameters": (model,)})):
        arrival = reader.add(*unframe(frame, (Head, Piece)))
    (arrived,) = arrival.packet.tensors["parameters"]
    assert describe_mapping(arrived) == (True, 0)
    assert arrived.equal(model)


def test_a_folder_without_room_is_named_as_the_cause(monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    with pytest.raises(RunError, match="TMPDIR"):
        Spool(0).allocate(1)
