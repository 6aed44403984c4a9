"""Assigns consecutive units to tiers for the highest throughput, which the slowest tier or link determines.

Source: Hansen and Lih, "Improved algorithms for partitioning problems in parallel, pipelined, and distributed
computing", IEEE Transactions on Computers 1992, of chains on machines in a given order.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from math import inf


def least_bottleneck(computing: Sequence[Sequence[float]], sending: Sequence[Sequence[float]]) -> list[int]:
    """Assign each of n units to a tier, in non-decreasing order, so that the slowest tier or link is fastest.

    Args:
        computing: (k, n), seconds of each unit on each tier.
        sending: (k - 1, n), seconds for which the input of each unit occupies the link from each tier to the next.
    """
    units = len(computing[0])
    sums = [[0.0, *accumulate(each)] for each in computing]
    best, firsts = [sums[0]], list[list[int]]()  # seconds of the first units on the first tiers
    for tier in range(1, len(computing)):
        seconds, first = [inf] * (units + 1), [0] * (units + 1)
        for stop in range(units + 1):
            for start in range(stop + 1):
                link = sending[tier - 1][start] if start < units else 0.0
                slowest = max(best[-1][start], link, sums[tier][stop] - sums[tier][start])
                if slowest < seconds[stop]:
                    seconds[stop], first[stop] = slowest, start
        best.append(seconds)
        firsts.append(first)
    found, stop = list[int](), units
    for tier in range(len(computing) - 1, 0, -1):
        start = firsts[tier - 1][stop]
        found[:0], stop = [tier] * (stop - start), start
    return [0] * stop + found
