from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.prng import Rand
from quorate.tasks.embeddings.row_hashing import hash_ids, hashed_normal, split_by_server

ids = st.lists(st.integers(0, 2**63 - 1), unique=True, max_size=60).map(
    lambda drawn: torch.tensor(sorted(drawn)).long()
)


def test_hash_matches_published_splitmix64_outputs():
    """The first outputs of SplitMix64 with seed 0: the counter is the id, the increment the seed's."""
    first = [0xE220A8397B1DCDAF, 0x6E789E6AA1B965F4, 0x06C45D188009454F]
    assert [int(hash_ids(torch.tensor([0]), seed)) for seed in range(3)] == [number >> 1 for number in first]


@pytest.mark.integration
@given(ids=ids, seed=st.integers(0, 2**63 - 1), columns=st.integers(1, 5))
def test_a_row_depends_on_its_id_alone(ids, seed, columns):
    rand = Rand(seed)
    together = hashed_normal(ids, columns, rand)
    assert together.shape == (len(ids), columns)
    for place in range(0, len(ids), 7):
        alone = hashed_normal(ids[place : place + 1], columns, rand)
        assert torch.equal(alone[0], together[place])
    assert torch.equal(hashed_normal(ids.flip(0), columns, rand), together.flip(0))


def test_numbers_are_near_normal_and_unrelated():
    x = hashed_normal(torch.arange(50_000), 3, Rand(5)).double()
    assert x.mean(0).abs().max() < 0.02
    assert (x.std(0) - 1).abs().max() < 0.01
    assert float((x.abs() < 1).double().mean()) == pytest.approx(0.6827, abs=0.02)
    assert x.abs().max() < 3.47
    assert (torch.corrcoef(x.t()) - torch.eye(3)).abs().max() < 0.02
    neighbours = torch.corrcoef(
        torch.stack([x[:-1, 0], x[1:, 0], hashed_normal(torch.arange(49_999), 1, Rand(6))[:, 0].double()])
    )
    assert (neighbours - torch.eye(3)).abs().max() < 0.02


@pytest.mark.integration
@given(ids=ids, servers=st.integers(1, 5))
def test_each_row_has_one_server(ids, servers):
    pieces, places = split_by_server(ids, servers)
    assert len(pieces) == servers
    assert all(torch.equal(piece, piece.sort().values) for piece in pieces)
    assert torch.equal(torch.cat(pieces)[places], ids)
    for owner, piece in enumerate(pieces):
        alone = split_by_server(piece, servers)[0]
        assert [len(each) for each in alone] == [len(piece) if each == owner else 0 for each in range(servers)]


def test_servers_have_about_equally_many_rows():
    pieces, _ = split_by_server(torch.arange(0, 1 << 40, 1 << 24), 4)
    assert max(abs(len(piece) - (1 << 14)) for piece in pieces) < 500
