"""Lets the workers of `auto` agree on how their script's step can be divided."""

from __future__ import annotations

from statistics import median_low

from quorate.core.node import Node
from quorate.programs.auto_choice.shards import follow_first_shard
from quorate.programs.auto_choice.timings import _gather_rows
from quorate.training.division import Pieces
from quorate.training.training import Training


async def agree_on_pieces(node: Node, training: Training) -> Pieces | None:
    """Return the pieces that all workers' steps have; None if one of them needs further steps to tell."""
    script = training.script
    if script is None or not script.has_clock or not script.data.division.is_allowed:
        return Pieces()
    division = script.data.division
    rows = await _gather_rows(node, training, [division.needs_steps, *division.pieces])
    rows = follow_first_shard(training, rows)
    if any(row[0] for row in rows):
        return None
    shapes = {tuple(row[1:-1]) for row in rows}
    if len(shapes) > 1:
        return Pieces()
    total, most, joined, micro_batches = shapes.pop()
    fixed_share = median_low(row[-1] for row in rows)
    return Pieces(int(total), int(most), joined, int(micro_batches), fixed_share)
