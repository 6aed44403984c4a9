from __future__ import annotations

import pytest

from quorate.programs.schedules.one_f_one_b import one_f_one_b
from tests.programs.schedules.playing import COSTS, SIZES, in_memory, lists, play


def test_passes_alternate_after_the_warm_up():
    written = [" ".join(f"{kind[0]}{number}" for kind, _, number in one_f_one_b(rank, 3, 4)) for rank in range(3)]
    assert written == ["f0 f1 f2 b0 f3 b1 b2 b3", "f0 f1 b0 f2 b1 f3 b2 b3", "f0 b0 f1 b1 f2 b2 f3 b3"]


@pytest.mark.integration
@pytest.mark.parametrize(("p", "m"), [*SIZES, (5, 2)])
def test_is_as_fast_as_gpipe_with_less_memory(p, m):
    actions = lists(one_f_one_b, p, m)
    assert in_memory(actions) == [min(m, p - rank) for rank in range(p)]
    for f, i, w in COSTS:
        assert play(actions, f, i, w) == pytest.approx((m + p - 1) * (f + i + w), abs=1e-9)
