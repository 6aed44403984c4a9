"""The cyclic code's matrices: results are values of a polynomial on the unit circle, and errors show as other powers.

Worker i has the node z_i = exp(2 pi i sqrt(-1) / n). Honest results are the values, at the nodes, of a sum of n - 2s
powers of z. The other 2s frequencies are the parity checks: they are 0 unless there are errors. The weights W are real
if n is odd, because then the powers can be -m .. m; DRACO's are 0 .. n - 2s - 1, and W is complex.

Source: Chen, Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient distributed training via redundant
gradients", ICML 2018, section 4. There the workers that compute a batch are neighbours on the circle, which makes
weights of 10^5 for n = 45, s = 5, so that single precision keeps no correct digit. Ours are spread over the circle, and
W stays below 1. The closed form of W, and the powers -m .. m, are ours.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache

import torch
from torch import Tensor


def holders(n: int, s: int) -> tuple[tuple[int, ...], ...]:
    """Return, for each of n batches, the 2s + 1 workers that compute it, spread evenly over the circle.

    For odd n the gaps between them are odd, which makes all real W positive.
    """
    r = 2 * s + 1
    offsets = [t + 2 * (t * (n - r) // (2 * r)) if n % 2 else t * n // r for t in range(r)]
    return tuple(tuple((batch + offset) % n for offset in offsets) for batch in range(n))


@lru_cache(maxsize=16)
def weights(n: int, s: int, real: bool) -> Tensor:
    """Return W (n, n): the result of worker i is the sum over batches j of W[i, j] times the gradient of j.

    Columns and rows sum to 1; W[i, j] = 0 where i does not compute j. The dtype is float64 or complex128.
    """
    node, matrix = nodes(n), torch.zeros(n, n, dtype=torch.complex128, device="cpu")
    turn = node ** _lowest_frequency(n, s, real)
    for batch, held_by in enumerate(holders(n, s)):
        for i in held_by:
            matrix[i, batch] = turn[i] / math.prod(
                1 - complex(node[i] / node[other]) for other in held_by if other != i
            )
    matrix /= matrix.sum(0)
    return matrix.real.contiguous() if real else matrix


def nodes(n: int) -> Tensor:
    """Return the n-th roots of unity (n,) as complex128, one for each worker."""
    return torch.polar(
        torch.ones(n, dtype=torch.float64, device="cpu"),
        2 * math.pi / n * torch.arange(n, dtype=torch.float64, device="cpu"),
    )


def basis(n: int, s: int, real: bool) -> Tensor:
    """Return an orthonormal basis (n, n - 2s) of the results that honest workers can have."""
    angle, first = nodes(n).angle()[:, None], _lowest_frequency(n, s, real)
    if not real:
        return torch.polar(
            torch.full((), n**-0.5, dtype=torch.float64, device="cpu"), angle * torch.arange(n - 2 * s, device="cpu")
        )
    turns = angle * torch.arange(1, 1 - first, device="cpu")
    waves = torch.cat([torch.full((n, 1), 0.5**0.5, dtype=torch.float64, device="cpu"), turns.cos(), turns.sin()], 1)
    return waves.mul_((2 / n) ** 0.5)


def checks(span: Tensor, ranks: Sequence[int]) -> Tensor:
    """Return the parity checks for m workers: orthonormal rows (q, m) that are orthogonal to all honest results.

    Args:
        span: the basis (n, n - 2s) of the honest results; see `basis`.
        ranks: the ranks of the m workers; q = m - (n - 2s) is 2s minus the number of excluded workers.
    """
    span = span[list(ranks)]
    whole, _ = torch.linalg.qr(span, mode="complete")
    rows: Tensor = whole[:, span.shape[1] :].mH
    return rows


def moments(n: int, s: int, real: bool, ranks: Sequence[int]) -> Tensor:
    """Return the parity checks (q, m) as powers: row k is c_i z_i^-k, with factors c_i that are not 0.

    c_i z_i^-k is a frequency that honest results don't have, times the polynomial whose zeros are the nodes of the
    excluded workers.
    """
    node, kept = nodes(n), set(ranks)
    start = node ** -(_lowest_frequency(n, s, real) + n - 2 * s)
    for rank in range(n):
        if rank not in kept:
            start = start * (1 - node[rank] / node)
    rows: Tensor = (start * node ** -torch.arange(2 * s - n + len(kept), device="cpu")[:, None])[:, list(ranks)]
    return rows


def combination(span: Tensor, ranks: Sequence[int], mean: Tensor) -> Tensor:
    """Return the minimum-norm weights (m,) by which m workers' results reproduce a combination of all n results.

    Args:
        span: the basis (n, n - 2s) of the honest results; see `basis`.
        mean: the weights (..., n) of the wanted combinations of all workers' results.
    """
    found: Tensor = mean.to(span.dtype) @ span @ torch.linalg.pinv(span[list(ranks)])
    return found


def _lowest_frequency(n: int, s: int, real: bool) -> int:
    """Return the lowest power of z in honest results: negative for the real code, 0 for the complex one."""
    return -((n - 2 * s - 1) // 2) if real else 0
