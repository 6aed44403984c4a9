"""The memory of schedules against the known numbers of micro-batches."""

from __future__ import annotations

import pytest

from quorate.programs.schedules.common.memory import peak_activations
from quorate.programs.schedules.gpipe import gpipe
from quorate.programs.schedules.one_f_one_b import one_f_one_b
from quorate.programs.schedules.zbv import zbv


@pytest.mark.parametrize("rank", range(4))
def test_1f1b_keeps_one_micro_batch_for_each_rank_from_here_on_and_gpipe_all(rank):
    assert peak_activations(one_f_one_b(rank, 4, 9)) == 4 - rank
    assert peak_activations(gpipe(rank, 4, 9)) == 9


def test_parts_may_have_activations_of_different_sizes():
    assert peak_activations(zbv(0, 1, 1), lambda part: (3.0, 5.0)[part]) == 8
