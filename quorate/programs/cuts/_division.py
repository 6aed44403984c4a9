"""Division of a sequence into contiguous parts by dynamic programming, given the time of every possible part.

Times are a tensor (parts, n + 1, n + 1): [k, i, j] is the time of part k if it has the units i to j - 1, and infinite
if that is not possible. Among equal divisions, the last parts are the shortest.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf, nextafter

import torch
from torch import Tensor


def sums(values: Sequence[float]) -> Tensor:
    """Return a matrix (n + 1, n + 1) whose entry [i, j] is the sum of values i to j - 1; infinite if j <= i."""
    before = torch.tensor([0.0, *values], dtype=torch.float64).cumsum(0)
    none = torch.ones(len(before), len(before), dtype=torch.bool).tril()
    return (before[None, :] - before[:, None]).masked_fill(none, inf)


def least_slowest(times: Tensor) -> list[int] | None:
    """Return the parts' end indices that minimise the slowest part's time; None if no division is possible."""
    return _divided(times, torch.maximum)


def least_step(times: Tensor, passing: Tensor, micro_batches: int) -> list[int] | None:
    """Return the parts' end indices that minimise a pipeline's step time; None if no division is possible.

    The first micro-batch passes all parts, and the slowest part takes its time for each further one. Source: Zheng et
    al., "Alpa: automating inter- and intra-operator parallelism for distributed deep learning", OSDI 2022, section 5.2,
    equation 2, here without the choice of numbers of machines.

    Args:
        passing: seconds from the arrival of a micro-batch until its output has arrived at the next part.
    """
    best, soonest = least_slowest(times), _divided(passing, torch.add)
    if best is None or soonest is None:
        return None

    def seconds(ends: list[int]) -> float:
        """Return the pipeline's step time for the division with these end indices."""
        return sum(of(passing, ends)) + (micro_batches - 1) * max(of(times, ends))

    # A slower slowest part must be outweighed by the others. Each round finds the best division below a limit.
    least, gain = max(of(times, best)), sum(of(passing, best)) - sum(of(passing, soonest))
    limit = least + gain / (micro_batches - 1) if micro_batches > 1 else inf
    while True:
        found = _divided(passing.masked_fill(times > limit, inf), torch.add)
        if found is None:
            return best
        if seconds(found) < seconds(best) * (1 - 1e-9):
            best = found
        limit = nextafter(max(of(times, found)), 0.0)
        if limit < least:
            return best


def of(times: Tensor, ends: Sequence[int]) -> list[float]:
    """Return the time of each part in the division with these end indices."""
    return [float(times[part, start, end]) for part, (start, end) in enumerate(zip([0, *ends], ends, strict=False))]


def _divided(times: Tensor, combined: Callable[[Tensor, Tensor], Tensor]) -> list[int] | None:
    """Return the end indices that minimise the parts' times combined by `combined` (max or sum); None if impossible."""
    units = times.shape[1] - 1
    row = torch.full((units + 1,), inf, dtype=torch.float64)
    row[0] = 0.0
    starts = list[Tensor]()
    for part in times:
        row, place = combined(row[:, None], part).flip(0).min(0)  # of equal ones the first, which begins last
        starts.append(units - place)
    if row[units] == inf:
        return None
    ends = [units]
    for before in reversed(starts[1:]):
        ends.insert(0, int(before[ends[0]]))
    return ends
