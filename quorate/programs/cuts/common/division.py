"""Division of a sequence into contiguous parts by dynamic programming, given the time of every possible part.

Times are a tensor (parts, n + 1, n + 1): [k, i, j] is the time of part k if it has the units i to j - 1, and infinite
if that is not possible. Among equal divisions, the last parts are the shortest.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf, nextafter

import torch
from torch import Tensor


def range_sums(values: Sequence[float]) -> Tensor:
    """Return a matrix (n + 1, n + 1) whose entry [i, j] is the sum of values i to j - 1; infinite if j <= i."""
    before = torch.tensor([0.0, *values], dtype=torch.float64).cumsum(0)
    none = torch.ones(len(before), len(before), dtype=torch.bool).tril()
    return (before[None, :] - before[:, None]).masked_fill(none, inf)


def minimise_slowest_part(times: Tensor) -> list[int] | None:
    """Return the parts' end indices that minimise the slowest part's time; None if no division is possible."""
    return _best_division(times, torch.maximum)


def minimise_step_time(times: Tensor, passing: Tensor, micro_batches: int) -> list[int] | None:
    """Return the parts' end indices that minimise a pipeline's step time; None if no division is possible.

    The first micro-batch passes all parts, and the slowest part takes its time for each further one. Source: Zheng et
    al., "Alpa: automating inter- and intra-operator parallelism for distributed deep learning", OSDI 2022, section 5.2,
    equation 2, here without the choice of numbers of machines.

    Args:
        passing: seconds from the arrival of a micro-batch until its output has arrived at the next part.
    """
    best, soonest = minimise_slowest_part(times), _best_division(passing, torch.add)
    if best is None or soonest is None:
        return None

    def step_seconds(ends: list[int]) -> float:
        """Return the pipeline's step time for the division with these end indices."""
        return sum(division_times(passing, ends)) + (micro_batches - 1) * max(division_times(times, ends))

    # A slower slowest part must be outweighed by the others. Each round finds the best division below a limit.
    least, gain = (
        max(division_times(times, best)),
        sum(division_times(passing, best)) - sum(division_times(passing, soonest)),
    )
    limit = least + gain / (micro_batches - 1) if micro_batches > 1 else inf
    while True:
        found = _best_division(passing.masked_fill(times > limit, inf), torch.add)
        if found is None:
            return best
        if step_seconds(found) < step_seconds(best) * (1 - 1e-9):
            best = found
        limit = nextafter(max(division_times(times, found)), 0.0)
        if limit < least:
            return best


def division_times(times: Tensor, ends: Sequence[int]) -> list[float]:
    """Return the time of each part in the division with these end indices."""
    return [float(times[part, start, end]) for part, (start, end) in enumerate(zip([0, *ends], ends, strict=False))]


def _best_division(times: Tensor, combined: Callable[[Tensor, Tensor], Tensor]) -> list[int] | None:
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
