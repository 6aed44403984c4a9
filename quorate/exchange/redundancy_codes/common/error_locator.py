"""Error location for the cyclic code: which results are wrong, by the syndromes that they cause in the parity checks.

An error of one worker changes the parity checks along one known column, that of the worker. So the syndromes of all
coordinates span a subspace, and the faulty workers are those whose columns lie in it. Large errors hide those that are
smaller than their rounding. Hence errors are located in passes: once faulty workers are excluded, the syndromes of the
others are computed anew.

Source: Schmidt, "Multiple emitter location and signal parameter estimation", IEEE Transactions on Antennas and
Propagation 34(3), 1986 (MUSIC); Shan, Wax and Kailath, "On spatial smoothing for direction-of-arrival estimation of
coherent signals", IEEE Transactions on Acoustics, Speech, and Signal Processing 33(4), 1985 (colluders that send the
same error); Chen, Billings and Luo, "Orthogonal least squares methods", International Journal of Control 50(5), 1989.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import combinations
from math import comb

import torch
from torch import Tensor

from quorate.exchange.redundancy_codes.common import roots_of_unity, row_sums

_SUBNORMAL = 2.0**-250
"""The absolute floor of the squared rounding error, for subnormal values and any number of coordinates."""
_UNEXPLAINED = (1e-13, 1e-6, 1e-3, 1e-9)
"""Fractions of the power that may remain unexplained, in the order tried; double precision leaves 1e-13."""
_USUAL = 0.1  # of the floor, the upper limit of all rounding errors together: what most of them stay below
_TRIALS = 20_000  # sets that are all tried where the subspaces show the errors, but not in order
_BATCH = 2_000
_BEAM = 64  # sets that are extended together where no subspace shows the errors
_PASSES = 24


@dataclass(frozen=True)
class Syndromes:
    """The syndromes of m workers under q parity checks.

    Args:
        power: (q, q), the sum over coordinates of the syndromes' outer products.
        floor: the upper limit of its trace if there are only rounding errors.
        columns: (q, m), the syndrome of a unit error by each worker.
        powers: (q, q), the change of basis to checks of which row k is c_i z_i^-k.
        node: (m,), the workers' nodes z_i on the unit circle.
    """

    power: Tensor
    floor: float
    columns: Tensor
    powers: Tensor
    node: Tensor


def locate_errors(
    rows: Mapping[int, Tensor], n: int, s: int, real: bool, rounding: float
) -> tuple[list[int], set[int]] | None:
    """Find the faulty workers of the cyclic code; return (workers to decode from, faulty ones), or None if over s.

    Args:
        rows: the results (d,), by the index of the worker's node on the unit circle.
        real: whether the code has real weights; see `roots_of_unity`.
        rounding: the largest relative error of an honest result.
    """
    if n - len(rows) > s:
        return None
    span, node = roots_of_unity.basis(n, s, real), roots_of_unity.nodes(n)
    places, finite = sorted(rows), sorted(rows)
    known: dict[tuple[int, ...], tuple[Tensor, Tensor, Tensor]] = {}

    def measure_subset(kept: list[int]) -> tuple[Tensor, Tensor, Tensor]:
        """Return the kept results' syndrome power and squared norms, and the other results' error norms.

        All are computed in one pass.
        """
        if tuple(kept) not in known:
            others = [place for place in finite if place not in kept]
            checks, implied = roots_of_unity.checks(span, kept), _interpolation_weights(span, kept, others)
            weights = torch.block_diag(checks, torch.eye(len(others), dtype=span.dtype, device="cpu"))
            weights[len(checks) :, : len(kept)] = -implied
            power, squares = row_sums.gram([rows[place] for place in kept + others], weights)
            q, m = len(checks), len(kept)
            known[tuple(kept)] = power[:q, :q], squares[:m], power.diagonal().real[q:].sqrt()
        return known[tuple(kept)]

    def syndromes(kept: list[int]) -> Syndromes:
        """Compute the `Syndromes` of the kept workers."""
        power, squares, _ = measure_subset(kept)
        checks = roots_of_unity.checks(span, kept)
        change = roots_of_unity.moments(n, s, real, kept) @ checks.mH.to(node.dtype)
        floor = rounding**2 * float(squares.sum()) + _SUBNORMAL
        return Syndromes(power, floor, checks, change, node[kept])

    squares = dict(zip(places, measure_subset(places)[1].tolist(), strict=True))
    finite = [place for place in places if squares[place] < torch.inf]
    most = s - (n - len(finite))
    kept = consistent_workers(syndromes, finite, most) if most >= 0 else None
    if kept is None:
        return None
    others = [place for place in finite if place not in kept]
    norms = torch.tensor([squares[place] for place in kept], dtype=torch.float64, device="cpu").sqrt()
    allowed = rounding * (_interpolation_weights(span, kept, others).abs() @ norms)
    wrong = {
        place
        for place, error, most in zip(others, measure_subset(kept)[2].tolist(), allowed.tolist(), strict=True)
        if error > most + rounding * squares[place] ** 0.5 + _SUBNORMAL**0.5
    }
    return kept, set(places) - set(finite) | wrong


def _interpolation_weights(span: Tensor, kept: list[int], others: list[int]) -> Tensor:
    """Return the weights (o, m) that predict the results of o other workers from those of m kept ones."""
    weights: Tensor = span[others] @ torch.linalg.pinv(span[kept])
    return weights


def consistent_workers(syndromes: Callable[[list[int]], Syndromes], workers: list[int], most: int) -> list[int] | None:
    """Find a subset of workers, excluding at most `most`, whose syndromes are within rounding error; else None.

    Args:
        syndromes: a function that computes the syndromes of a list of workers.
        workers: all workers with a finite result.
        most: the largest number of excluded workers.
    """
    waiting, seen = [(tuple(workers), most)], set[tuple[int, ...]]()
    while waiting and len(seen) < _PASSES:
        kept, most = waiting.pop()
        if kept in seen:
            continue
        seen.add(kept)
        found = syndromes(list(kept))
        if _real_trace(found.power) <= found.floor:
            return list(kept)
        if most:
            for faulty in reversed(_suspects(found, most)):
                rest = tuple(worker for place, worker in enumerate(kept) if place not in faulty)
                waiting.append((rest, most - len(faulty)))
    return None


def _real_trace(power: Tensor) -> float:
    """Return the real part of a complex matrix's trace."""
    return float(power.diagonal().real.sum())


def _suspects(found: Syndromes, most: int) -> list[tuple[int, ...]]:
    """Propose the smallest sets of workers whose errors would explain the syndrome power, the likeliest first."""
    power, columns = found.power.to(torch.complex128), found.columns.to(torch.complex128)
    change = found.powers.to(torch.complex128)
    smoothed = (change @ power @ change.mH).unfold(0, most + 1, 1).unfold(1, most + 1, 1).diagonal().sum(-1)
    steps = found.node ** -torch.arange(most + 1, device="cpu")[:, None]
    orders = _rank_by_subspace(power, columns, most), _rank_by_subspace(smoothed, steps, most)
    sets = [torch.stack([order[size - 1, :size] for order in orders]) for size in range(1, most + 1)]
    rests = [_unexplained_power(power, columns, each) for each in sets]
    proposals = []
    for floor, part in ((found.floor * _USUAL, _UNEXPLAINED[0]), *((found.floor, part) for part in _UNEXPLAINED)):
        limit = max(floor, part * _real_trace(power))
        for each, rest in zip(sets, rests, strict=True):
            if float(rest.min()) <= limit:
                proposals.append(tuple(sorted(each[int(rest.argmin())].tolist())))
                break
        else:
            proposals += _search_by_enumeration(power, columns, orders[-1][most - 1], most, limit)
            proposals += _search_by_beam(power, columns, most, limit)
    return list(dict.fromkeys(proposals))


def _rank_by_subspace(power: Tensor, columns: Tensor, most: int) -> Tensor:
    """For each error-subspace dimension up to `most`, sort the workers by their column's distance from it."""
    vectors = torch.linalg.eigh(power).eigenvectors.flip(1)
    outside = [(vectors[:, size:].mH @ columns).norm(dim=0) / columns.norm(dim=0) for size in range(1, most + 1)]
    return torch.stack(outside).argsort(dim=1, stable=True)


def _search_by_enumeration(
    power: Tensor, columns: Tensor, order: Tensor, size: int, limit: float
) -> list[tuple[int, ...]]:
    """Try all sets of `size` among the first workers in `order`; return the best if it leaves at most `limit` power."""
    first = size
    while first < len(order) and comb(first + 1, size) <= _TRIALS:
        first += 1
    sets = torch.tensor(list(combinations(order[:first].tolist(), size)), device="cpu")
    rest = torch.cat([_unexplained_power(power, columns, some) for some in sets.split(_BATCH)])
    return [tuple(sorted(sets[int(rest.argmin())].tolist()))] if float(rest.min()) <= limit else []


def _unexplained_power(power: Tensor, columns: Tensor, sets: Tensor) -> Tensor:
    """Return for each of b candidate sets of faulty workers (b, k) the syndrome power that it leaves unexplained."""
    rest = _complement(columns, sets)
    unexplained: Tensor = (rest @ power @ rest).diagonal(dim1=1, dim2=2).real.sum(1)
    return unexplained


def _complement(columns: Tensor, sets: Tensor) -> Tensor:
    """Return the projections (b, q, q) onto the orthogonal complement of each worker set's (b, k) columns."""
    span, _ = torch.linalg.qr(columns.T[sets].mT)
    rest: Tensor = torch.eye(len(columns), dtype=columns.dtype, device="cpu") - span @ span.mH
    return rest


def _search_by_beam(power: Tensor, columns: Tensor, most: int, limit: float) -> list[tuple[int, ...]]:
    """Beam-search for a set of faulty workers that leaves at most `limit` power unexplained; [] if none is found."""
    m = columns.shape[1]
    sets: list[tuple[int, ...]] = [()]
    for _ in range(most):
        taken = torch.tensor(sets, dtype=torch.int64, device="cpu").view(len(sets), -1)
        rest = _complement(columns, taken)
        unseen = rest @ columns
        gain = (unseen.conj() * (power @ unseen)).real.sum(1) / unseen.abs().square().sum(1).clamp_min(1e-24)
        gain.scatter_(1, taken, -torch.inf)
        left = (rest @ power @ rest).diagonal(dim1=1, dim2=2).real.sum(1)[:, None] - gain
        best = left.flatten().argsort(stable=True)[: 4 * _BEAM].tolist()
        sets = sorted({tuple(sorted((*sets[place // m], place % m))) for place in best})
        found = _unexplained_power(power, columns, torch.tensor(sets, device="cpu"))
        order = found.argsort(stable=True).tolist()
        if float(found[order[0]]) <= limit:
            return [sets[order[0]]]
        sets = [sets[place] for place in order[:_BEAM]]
    return []
