"""Tree aggregation: noise that is correlated over the rounds, for clients that can't be selected at random (DP-FTRL).

What a model reveals are the sums of all updates up to each round. Every sum is made of at most log2(T) + 1 nodes of a
binary tree over the rounds, and each node has noise of its own. So the variance of the model's noise grows with log(T),
not with T, and the guarantee assumes nothing about which client takes part when, only how often.

Sources: Kairouz, McMahan, Song, Thakkar, Thakurta and Xu, "Practical and private (deep) learning without sampling or
shuffling", ICML 2021, section 2; Chan, Shi and Song, "Private and continual release of statistics", ACM TISSEC 2011.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from quorate.privacy.differential.noise import add_gaussian, grid
from quorate.privacy.differential.randomness import keyed_stream


def nodes(rounds: int) -> list[tuple[int, int]]:
    """Return the tree nodes [start, stop) that together cover the first `rounds` rounds, one for each set bit."""
    found, start = [], 0
    for bit in reversed(range(rounds.bit_length())):
        if rounds >> bit & 1:
            found.append((start, start + (1 << bit)))
            start += 1 << bit
    return found


def add_tree_noise(update: Tensor, round: int, deviation: float, key: bytes) -> None:
    """Add a round's tree noise to its sum of updates (d,), in place: this prefix sum's noise minus the previous one's.

    Args:
        round: the round, counted from 0.
        deviation: standard deviation of the noise of each node; the same in all rounds.
        key: 32 bytes from the operating system, the same in all rounds, so that a node's noise can be drawn again.
    """
    if deviation == 0:
        return
    before, after = set(nodes(round)), set(nodes(round + 1))
    unit, total = grid(deviation), torch.zeros(update.shape, dtype=torch.float64)
    for node in sorted(before ^ after):
        noise = torch.zeros_like(total)
        add_gaussian(noise, deviation, keyed_stream(key, "node", *node))
        total.add_(noise, alpha=1 if node in after else -1)
    update.copy_((update.to("cpu", torch.float64) / unit).round_().mul_(unit).add_(total))


def sensitivity(taken_part: Iterable[int], rounds: int) -> float:
    """Return the L2 sensitivity of all tree nodes to one client, in multiples of its clipping norm.

    The square is the sum, over all nodes, of the squared number of the client's rounds below the node. It holds for
    participation that does not depend on the data.

    Args:
        taken_part: rounds in which the client takes part, counted from 0; a round appears twice if it takes part twice.
        rounds: the total number of rounds; only nodes that end by then are ever used.
    """
    square, size, counts = 0, 1, Counter(taken_part)
    while size <= rounds:
        square += sum(count**2 for start, count in counts.items() if (start + 1) * size <= rounds)
        merged = Counter[int]()
        for start, count in counts.items():
            merged[start // 2] += count
        counts, size = merged, 2 * size
    return math.sqrt(square)


def next_sensitivity(taken_part: Sequence[int], rounds: int) -> float:
    """Return an upper bound of `sensitivity` if the client takes part once more, in its last round or a later one."""
    square, size, last = sensitivity(taken_part, rounds) ** 2, 1, max(taken_part, default=0)
    while size <= rounds:  # a node with k of the client's updates gets one more: (k + 1)^2 - k^2
        square += 2 * sum(each // size == last // size for each in taken_part) + 1
        size *= 2
    return math.sqrt(square)
