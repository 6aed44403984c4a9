"""Chooses the micro-batches of a step that one process computes.

Every process runs all iterations of the step, and the one with a micro-batch's own index computes its gradient. So the
sum over the processes is one machine's gradient, whatever the script does at which index. In its other iterations, a
process repeats its own nearest batch. It gets that batch early, so that no iteration has one of an earlier step.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from quorate.loops.script.clock import Place
from quorate.loops.script.repeats import REPEAT, Role


class Pick(NamedTuple):
    """One machine's item at a position, or some of its rows."""

    position: int
    rows: range | None = None


class Turn(NamedTuple):
    """An iteration of one process.

    Args:
        position: That of the count which the script gets.
        source: The position of its item.
    """

    position: int
    source: int
    role: Role = Role()


class Part(NamedTuple):
    """The micro-batches of a step whose offset is `number`, modulo `parts`.

    Args:
        factor: That of their summed gradient, with which the mean over the processes is the step's gradient.
    """

    number: int = 0
    parts: int = 1
    factor: float = 1.0


def shift_picks(picks: Iterator[Pick], offset: int) -> Iterator[Pick]:
    """Return the picks of the rest of a pass by their positions in the whole one."""
    return (each._replace(position=offset + each.position) for each in picks)


def count_parts(items: int, most: int, are_equal: bool) -> int:
    """Return the parts of a step, of which all may have to be equally large."""
    return next(each for each in range(min(items, most), 0, -1) if not are_equal or items % each == 0)


def find_exact_part(place: Place, count: int) -> Part:
    """Return a process's part. If there are more processes than parts, several compute the same one."""
    number = place.number % place.size % count
    copies = len(range(number, place.size, count))
    return Part(number, count, place.size / copies)


def plan_turns(step: range, part: Part, holds_batches: bool = True, postpones: bool = False) -> list[Turn]:
    """Return the turns of a process.

    Args:
        holds_batches: False if each iteration gets its own batch, and so runs a forward pass.
        postpones: Whether all processes run their backward passes in the same iterations.
    """
    own = step[part.number :: part.parts]
    turns = []
    for offset, position in enumerate(step):
        span, place = divmod(offset, part.parts)
        source = own[min(span, len(own) - 1)] if holds_batches else position
        begins_span = not holds_batches or (place == 0 and span < len(own))
        waits = postpones and place < part.parts - 1 and position < step[-1]
        turns.append(Turn(position, source, Role(position in own, begins_span, position < source, waits)))
    return turns


def plan_late_turns(step: range, part: Part) -> list[Turn]:
    """Return turns in which a process gets each batch only at its own index, and repeats the one before until then."""
    own = step[part.number :: part.parts]
    return [Turn(each, each, Role() if each in own else REPEAT) for each in step]


def plan_without_repeats(step: range, part: Part) -> list[Turn]:
    """Return the turns of a framework that counts the other micro-batches by itself.

    All processes get equally many, since a forward pass may make collective calls; a surplus one is not real.
    """
    own = step[part.number :: part.parts]
    count = len(step[:: part.parts])
    sources = [*own, *[step[-1]] * (count - len(own))]
    pairs = zip(step[-count:], sources, strict=True)
    return [Turn(position, source, Role(is_real=source in own)) for position, source in pairs]


def divide_rows(rows: int, shares: Sequence[int]) -> list[range]:
    """Return consecutive ranges of a batch's rows, whose lengths are in proportion to some shares."""
    ends = [round(rows * each / sum(shares)) for each in accumulate(shares)]
    return [range(start, end) for start, end in pairwise([0, *ends])]


def pick_rows(position: int, rows: int, place: Place) -> tuple[Pick, float]:
    """Return a process's share of one machine's batch, whose loss is a mean over its rows, and its factor."""
    own = divide_rows(rows, [1] * place.size)[place.number % place.size]
    return Pick(position, own or range(1)), place.size * len(own) / rows
