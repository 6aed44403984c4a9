from __future__ import annotations

import hashlib

import pytest
import torch

from quorate.loops.script.checksums import compute_checksum
from quorate.loops.script.pieces import cut_into_pieces, read_piece, write_piece


@pytest.mark.parametrize("length", [1, 7, 20, 1000])
def test_pieces_are_views_of_all_entries_in_order(length):
    tensors = [
        torch.arange(60.0).view(3, 4, 5).permute(2, 0, 1),
        torch.ones(0),
        torch.ones(()),
        torch.arange(30.0)[::2],
    ]
    expected = torch.cat([each.flatten() for each in tensors])
    for piece, part in zip(cut_into_pieces(tensors, length), expected.split(length), strict=True):
        assert torch.equal(read_piece(piece, torch.empty(length)), part)
        write_piece(piece, -part)
    assert torch.equal(torch.cat([each.flatten() for each in tensors]), -expected)


@pytest.mark.integration
def test_checksums_have_the_values_that_checkpoints_store():
    torch.manual_seed(0)
    tensors = {
        torch.randn(1201, 1001).T: torch.int32,
        torch.randn(0, 2): torch.int32,
        torch.randn(()).bfloat16(): torch.int16,
        torch.randn(5) > 0: torch.int8,
        torch.randn(3, dtype=torch.complex128): torch.int64,
    }
    blocks = [block.long() for each, dtype in tensors.items() for block in each.flatten().view(dtype).split(2**20)]
    sums = [[int(each.sum()), int(each.cumsum(0).sum()), int((each * each).sum())] for each in blocks]
    assert compute_checksum(tensors) == int.from_bytes(hashlib.sha256(str(sums).encode()).digest()[:7], "big")
