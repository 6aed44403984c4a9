"""The pieces of a step that the workers divide."""

from __future__ import annotations

from quorate.programs.local_steps.planner import Workers
from quorate.training.division import Pieces


def test_a_node_divides_a_whole_step_among_its_processes():
    pieces = Pieces(8, 2, joined=4, micro_batches=8)
    assert [pieces.count_own(parts) for parts in (1, 2)] == [2, 1]
    workers = Workers(2, 8.0, pieces=pieces)
    assert (workers.divide(1).step_seconds, workers.exact_seconds) == (2, 1)
