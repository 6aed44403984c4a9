"""Chooses the iterations of a step that one process runs, and the micro-batch that each of them gets.

A script decides by its count when it steps, so every process runs the step's last iteration, whichever micro-batch it
has. The backward passes are scaled so that the mean of all processes' gradients is that of the whole step.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import accumulate, pairwise
from math import ceil
from typing import NamedTuple

from quorate.loops.script.clock import Place


class Pick(NamedTuple):
    """One machine's item at a position, or some of its rows."""

    position: int
    rows: range | None = None


class Turn(NamedTuple):
    """An iteration of one process.

    Args:
        position: That of the count which the script gets.
        pick: Its item; None for the next one that is dealt to this process alone.
        scale: The factor of its backward passes; 0 if another process has that item, too.
    """

    position: int
    pick: Pick | None = None
    scale: float = 1.0


def shift_picks(picks: Iterator[Pick], offset: int) -> Iterator[Pick]:
    """Return the picks of the rest of a pass by their positions in the whole one."""
    return (each._replace(position=offset + each.position) for each in picks)


def _choose(positions: range, required: Collection[int], least: int) -> list[int]:
    """Return the required positions, and the last of the others until there are at least a number."""
    others = [each for each in reversed(positions) if each not in required]
    return sorted([*required, *others[: max(0, least - len(required))]])


def plan_own_batches(step: range, own: int, required: Collection[int]) -> list[Turn]:
    """Return the turns of a process that estimates the gradient of a step from `own` micro-batches."""
    shown = _choose(step, {*required, step[-1]}, own)
    return [Turn(each, scale=len(step) / len(shown)) for each in shown]


def plan_exact_share(step: range, place: Place, required: Collection[int], pads: bool = True) -> list[Turn]:
    """Return the turns of a process that has its share of one machine's micro-batches.

    Args:
        pads: Whether all processes run equally many iterations, which a script's own collective calls need.
    """
    own = [each for each in step if each % place.size == place.number % place.size]
    least = ceil(len(step) / place.size) if pads else len(own)
    shown = _choose(step, {*required, step[-1]}, least)
    picked = _choose(step, own, len(shown))
    pairs = zip(shown, picked, strict=True)
    return [Turn(position, Pick(each), place.size if each in own else 0.0) for position, each in pairs]


def plan_exact_items(step: range, place: Place, pads: bool, needs_last: bool) -> list[Turn]:
    """Return `plan_exact_share` for an inner loop, whose positions are those of its micro-batches."""
    turns = [
        Turn(each.pick.position, scale=each.scale) for each in plan_exact_share(step, place, (), pads) if each.pick
    ]
    if needs_last and turns[-1].position != step[-1]:
        turns.append(Turn(step[-1], scale=0.0))
    return turns


def plan_rotating_items(step: range, own: int, number: int) -> list[Turn]:
    """Return `own` turns of an inner loop, which follow those of the number before, so that each item has its turn."""
    own = min(own, len(step))
    positions = sorted((number * own + offset) % len(step) for offset in range(own))
    return [Turn(each, scale=len(step) / own) for each in positions]


def divide_rows(rows: int, shares: Sequence[int]) -> list[range]:
    """Return consecutive ranges of a batch's rows, whose lengths are in proportion to some shares."""
    ends = [round(rows * each / sum(shares)) for each in accumulate(shares)]
    return [range(start, end) for start, end in pairwise([0, *ends])]


def plan_exact_rows(position: int, rows: int, place: Place) -> Turn:
    """Return the turn of a process that has its share of one machine's batch, whose loss is a mean over its rows."""
    own = divide_rows(rows, [1] * place.size)[place.number % place.size]
    return Turn(position, Pick(position, own or range(1)), place.size * len(own) / rows)
