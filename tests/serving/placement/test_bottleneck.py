"""Consecutive units on tiers, so that the slowest tier or link is as fast as possible."""

from __future__ import annotations

import random
from itertools import combinations_with_replacement

import pytest

from quorate.serving.placement.bottleneck import least_bottleneck


def slowest(places, computing, sending):
    busy = [
        sum(tier[unit] for unit, place in enumerate(places) if place == each) for each, tier in enumerate(computing)
    ]
    before = [0, *places]
    links = [sending[link][unit] for unit, place in enumerate(places) for link in range(before[unit], place)]
    return max(busy + links)


@pytest.mark.parametrize("tiers", [1, 2, 3])
def test_no_other_cuts_have_a_faster_bottleneck(tiers):
    generator = random.Random(tiers)
    for _ in range(60):
        units = generator.randint(1, 7)
        computing = [[generator.uniform(0, 3) for _ in range(units)] for _ in range(tiers)]
        sending = [[generator.uniform(0, 3) for _ in range(units)] for _ in range(tiers - 1)]
        found = least_bottleneck(computing, sending)
        ways = combinations_with_replacement(range(tiers), units)
        least = min(slowest(places, computing, sending) for places in ways)
        assert found == sorted(found)
        assert slowest(found, computing, sending) == pytest.approx(least)
