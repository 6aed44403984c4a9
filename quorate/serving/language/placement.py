"""Divides the blocks of a language model among machines, by speed, memory and links.

The first machine has the texts, the embedding and the output layer, and sends hidden states to each of the others and
back. So a machine costs a round trip for each token, and then as much for each block as it takes to compute it.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from itertools import product
from math import inf, isfinite
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn

from quorate.core import units
from quorate.core.errors import RecipeError
from quorate.core.tiers import Tier
from quorate.serving.language import model
from quorate.serving.placement import plan
from quorate.serving.placement.model_units import Work
from quorate.serving.placement.plan import Placement, TierUnits
from quorate.tasks.language.generation import OneMachine
from quorate.tasks.language.model import LanguageModel
from quorate.tasks.language.rows import Held, Rows
from quorate.training.model_size import count_bytes

_HEADER = 200  # bytes of a message besides the hidden states
_REPEATS = 8
_SEARCHED = 6  # machines of which several shares of the memory are tried
_NUMBER = 4  # bytes


class Costs(NamedTuple):
    """A language model's compute, memory and communication costs for one token.

    Args:
        blocks: number of blocks, which are all alike.
        block: the cost of one block.
        ends: the cost of the embedding and the output layer.
        sent: bytes sent between two machines.
    """

    blocks: int
    block: Work
    ends: Work
    sent: int


class Division(NamedTuple):
    """An assignment of a model's blocks to tiers.

    Args:
        blocks: the number of blocks of each tier.
        spares: index of the tier that holds a spare copy of each tier's blocks; None if no other has the memory for
            them.
        seconds: predicted time for one token.
    """

    blocks: tuple[int, ...]
    spares: tuple[int | None, ...]
    seconds: float


def measure_costs(run: Path, timed: bool) -> Costs:
    """Return the per-token costs of a run's language model.

    Args:
        timed: whether to also time the computation on this machine.

    Raises:
        QuorateError: if it can't be divided.
    """
    part = model.load_part(run, Held(frozenset([0]), ends=True))
    model.require_divisible(run, part)
    one, none = (
        _count_parameters_and_bytes(model.load_part(run, Held(frozenset(each), ends=False))) for each in ([0], [])
    )
    block, block_bytes = one[0] - none[0], one[1] - none[1]
    whole = _count_parameters_and_bytes(part)
    ends, read = whole[0] - block, (block_bytes, whole[1] - block_bytes)
    seconds = (_time_one_token(part, 0, 1), _time_one_token(part, part.blocks, None)) if timed else (0.0, 0.0)
    its, others = (Work(2 * each, size, took) for each, size, took in zip((block, ends), read, seconds, strict=True))
    return Costs(part.blocks, its, others, _NUMBER * part.width + _HEADER)


def _count_parameters_and_bytes(part: nn.Module) -> tuple[int, int]:
    """Return the number of parameters, and the bytes of the weights as they are stored."""
    return sum(each.numel() for each in part.parameters()), count_bytes(part)


def _time_one_token(part: LanguageModel, begin: int, end: int | None) -> float:
    """Return the median seconds that this machine takes to compute blocks `begin` to `end` for one token."""
    machine, times = OneMachine(part), list[float]()
    for token in range(_REPEATS):
        began = time.perf_counter()
        machine.compute(torch.zeros(1, part.width), [Rows(1, token, 1)], begin, end)
        times.append(time.perf_counter() - began)
    return sorted(times)[_REPEATS // 2]


def divide(costs: Costs, tiers: Sequence[Tier]) -> Division:
    """Return the fastest assignment of blocks to tiers, among those that leave the fewest machines without a spare.

    Raises:
        RecipeError: if the machines have too little memory.
    """
    room = [_block_capacity(costs, tiers, number) for number in range(len(tiers))]
    if sum(room) < costs.blocks or tiers[0].memory < costs.ends.read:
        needed = units.size(costs.ends.read + costs.blocks * costs.block.read)
        problem = f"the model needs {needed}, of which {units.size(costs.ends.read)} on `{tiers[0].name}`"
        raise RecipeError(f"{problem}: the tiers have too little memory", "more `memory`, or a further [[tier]]")
    # Some machines may use all of their memory, others half of it or none, so that there is room for spares.
    shares = product(*(dict.fromkeys((most, most // 2, 0)) for most in room[1:_SEARCHED]))
    limits = [[room[0], *its, *room[_SEARCHED:]] for its in shares]
    found = [_fastest_division(costs, tiers, each, room) for each in limits if sum(each) >= costs.blocks]
    return min(found, key=lambda each: (_count_without_spare(each), each.seconds))


def _count_without_spare(division: Division) -> int:
    """Return how many machines besides the first hold blocks that no spare has."""
    others = zip(division.blocks[1:], division.spares[1:], strict=True)
    return sum(bool(blocks) and spare is None for blocks, spare in others)


def _fastest_division(costs: Costs, tiers: Sequence[Tier], most: Sequence[int], room: Sequence[int]) -> Division:
    """Return the division with the least time for a token.

    Args:
        most: maximum number of blocks that each machine may compute.
        room: number of blocks that each machine can hold, including spare copies.
    """
    # Best time and blocks per tier, by the number of blocks assigned so far.
    best: dict[int, tuple[float, tuple[int, ...]]] = {0: (costs.ends.seconds_on(tiers[0]), ())}
    for number, tier in enumerate(tiers):
        found = dict[int, tuple[float, tuple[int, ...]]]()
        for given, (seconds, before) in best.items():
            for its in range(min(most[number], costs.blocks - given), -1, -1):
                total = (
                    seconds
                    + its * costs.block.seconds_on(tier)
                    + (_round_trip_seconds(costs, tiers, number) if its else 0.0)
                )
                if total < found.get(given + its, (inf, ()))[0]:
                    found[given + its] = total, (*before, its)
        best = found
    seconds, blocks = best[costs.blocks]
    return Division(blocks, _assign_spares(room, blocks), seconds)


def _block_capacity(costs: Costs, tiers: Sequence[Tier], number: int) -> int:
    """Return how many blocks fit into the memory of tier `number`."""
    left = tiers[number].memory - (0 if number else costs.ends.read)
    return costs.blocks if not isfinite(left) else max(0, min(costs.blocks, int(left // costs.block.read)))


def _round_trip_seconds(costs: Costs, tiers: Sequence[Tier], number: int) -> float:
    """Return the seconds to send a token's hidden states to a machine and back, over all links on the way."""
    links = tiers[:number]
    rate = min((each.uplink or inf for each in links), default=inf)
    return sum(each.round_trip for each in links) + 2 * costs.sent / rate


def _assign_spares(room: Sequence[int], blocks: Sequence[int]) -> tuple[int | None, ...]:
    """Return for each machine the index of another with memory for a spare copy of its blocks; None for the first."""
    left, found = [most - its for most, its in zip(room, blocks, strict=True)], list[int | None]([None])
    for number in range(1, len(room)):
        order = [0, *range(number + 1, len(room)), *range(1, number)]  # so that equal ones can stand in a ring
        fits = [other for other in order if left[other] >= blocks[number] > 0]
        found.append(fits[0] if fits else None)
        if fits:
            left[fits[0]] -= blocks[number]
    return tuple(found)


def to_placement(division: Division, tiers: Sequence[Tier]) -> Placement:
    """Convert a `Division` into the `Placement` that is stored in `placement.json`."""
    names, begin = list[list[str]](), 0
    for its in division.blocks:
        names.append([f"blocks.{number}" for number in range(begin, begin + its)])
        begin += its
    spares: list[list[str]] = [[] for _ in tiers]
    for number, other in enumerate(division.spares):
        if other is not None:
            spares[other] += names[number]
    parts = [
        TierUnits(name=tier.name, units=tuple(own), spares=tuple(others))
        for tier, own, others in zip(tiers, names, spares, strict=True)
    ]
    return Placement(tiers=tuple(parts), seconds=division.seconds)


class Placed(NamedTuple):
    """The result that `quorate place` reports.

    Args:
        rows: rows of the printed table: tokens per second, by name.
        lines: sentences on which machine computes which blocks, and which machines may be lost.
        facts: the result as JSON values.
    """

    where: Path
    rows: Mapping[str, float]
    lines: Sequence[str]
    facts: Mapping[str, Any]


def placed(run: Path, tiers: Sequence[Tier]) -> Placed:
    """Divide a run's language model among the tiers, write `placement.json`, and return the report."""
    costs = measure_costs(run, any(tier.speed is None for tier in tiers))
    division = divide(costs, tiers)
    placement = to_placement(division, tiers)
    rows = dict[str, float]()
    if _block_capacity(costs, tiers, 0) == costs.blocks:
        rows[f"all on {tiers[0].name}"] = 1 / (
            costs.ends.seconds_on(tiers[0]) + costs.blocks * costs.block.seconds_on(tiers[0])
        )
    rows["this plan"] = 1 / division.seconds
    facts = {"placement": placement.model_dump(mode="json"), "tokens_per_second": rows}
    return Placed(plan.write(run, placement), rows, _describe_placement(placement), facts)


def _describe_placement(placement: Placement) -> list[str]:
    """Return report lines on each tier's blocks, and on what happens if a tier is lost."""
    lines, tiers = list[str](), placement.tiers
    for number, tier in enumerate(tiers):
        own = [each.removeprefix("blocks.") for each in tier.units]
        what = "no blocks" if not own else f"block {own[0]}" if len(own) == 1 else f"blocks {own[0]} to {own[-1]}"
        lines.append(f"{tier.name}: {what}" + ("" if number else ", embedding and output layer"))
    for tier in tiers[1:]:
        spare = next((each.name for each in tiers if tier.units and set(tier.units) <= set(each.spares)), None)
        if spare is not None:
            lines.append(f"if {tier.name} is lost, {spare} takes over, since it also has its blocks")
        elif tier.units:
            lines.append(f"if {tier.name} is lost, texts wait for it: no other machine has the memory for its blocks")
    return lines
