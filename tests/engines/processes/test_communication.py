"""The traffic that a worker records for the two hops."""

from types import SimpleNamespace

import pytest
import torch

from quorate.engines.processes.communication import Communication


@pytest.mark.parametrize(("ranks", "sent"), [(None, 1 + 2 + 2 * 50), ([0, 2, 3], 1 + 4 + 2 * 30)])
def test_a_worker_sends_the_others_their_parts_and_its_result(ranks, sent):
    node = SimpleNamespace(
        rank=2,
        size=3 if ranks is None else 4,
        _members=(),
        _hops=SimpleNamespace(start=lambda parts, combine, like, wait, members: members),
        _worker=SimpleNamespace(start_call=lambda name, begin, finish, trace, members: (begin(), trace(None))),
        _trace_collective=lambda size, messages: {"bytes": size, "messages": messages},
    )
    parts = [(torch.zeros(size, dtype=torch.uint8),) for size in (1, 2, 4)]
    results = [(torch.zeros(size, dtype=torch.uint8),) for size in (10, 30, 50)]
    members, traced = Communication._open_hops(node, ranks)(parts, sum, results, 0)
    assert members == ranks
    assert traced == {"bytes": sent, "messages": 4}
