from __future__ import annotations

from types import SimpleNamespace

import pytest

from quorate.core import group_node
from quorate.core.errors import RunError
from quorate.core.group_node import TAG_STEP, tag_offset
from tests.tiny import simulate


def test_the_same_ranks_give_the_same_node_and_all_ranks_this_one():
    async def program(node):
        outer = node.among([3, 0, 2]) if node.rank != 1 else node.among([1])
        assert node.among(range(4)) is node
        assert outer.among(range(outer.size)) is outer
        assert node.among(list(outer.ranks)) is outer
        assert node.among(sorted(outer.ranks)) is not outer or node.rank == 1
        if node.rank != 1:
            inner = outer.among([2, outer.rank] if outer.rank != 2 else [2])
            assert inner.ranks[0] == 2
        return outer.rank

    assert simulate(program, 4) == [1, 0, 2, 0]


@pytest.mark.parametrize(
    ("ranks", "error"),
    [
        ([0, 4], r"rank 0 calls `among\(\[0, 4\]\)`, but there is no rank 4 among the 4 ranks"),
        ([0, -1], r"no rank -1"),
        ([0, 1, 1], r"`among\(\[0, 1, 1\]\)`, which names a rank twice"),
        ([2, 3], r"`among\(\[2, 3\]\)`, to which it does not belong\nhint: only the members call"),
        ([], r"`among\(\[\]\)`, to which it does not belong"),
        ([0, 1.0], r"`among\(\[0, 1.0\]\)`, but it takes a list of integers"),
        (3, r"`among\(3\)`, but it takes a list of integers\nhint: node.among\(\[0, 1\]\)"),
    ],
)
def test_invalid_group_ranks_are_refused(ranks, error):
    async def program(node):
        node.among(ranks)

    with pytest.raises(RunError, match=error):
        simulate(program, 4)


def test_an_error_within_a_group_says_whose_numbers_it_uses():
    async def among(node):
        if node.rank in (1, 3):
            node.among([1, 3]).among([0, 3])

    async def send(node):
        if node.rank in (1, 3):
            await node.among([1, 3]).send(3, ())

    with pytest.raises(RunError, match="there is no rank 3 among the 2 ranks of the group of ranks 1, 3"):
        simulate(among, 4)
    with pytest.raises(RunError, match="rank 1 sends to rank 3 of the group of ranks 1, 3, but there are 2 ranks"):
        simulate(send, 4)


def test_groups_get_distinct_tag_offsets_and_collisions_are_refused(monkeypatch):
    groups = [(0, 1), (1, 0), (0, 2), tuple(range(2000))]
    offsets = [tag_offset(ranks, dict.fromkeys(groups)) for ranks in groups]
    assert len(set(offsets)) == len(groups)
    assert all(TAG_STEP <= offset <= 2**53 - TAG_STEP and offset % TAG_STEP == 0 for offset in offsets)
    monkeypatch.setattr(group_node, "_CONTEXTS", 1)
    with pytest.raises(RunError, match=r"the groups of ranks \[0, 1\] and \[0, 2\] can't be told apart"):
        tag_offset((0, 1), {(0, 2): SimpleNamespace()})
