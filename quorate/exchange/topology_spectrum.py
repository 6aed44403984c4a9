"""Spectral properties of a topology: whether repeated mixing converges to the workers' mean, and how fast.

Source: Xiao and Boyd, "Fast linear iterations for distributed averaging", Systems and Control Letters 53(1), 2004,
section 2: convergence of mixing to the mean, and its asymptotic factor.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from scipy import sparse
from scipy.sparse import csgraph
from scipy.sparse import linalg as sparse_linalg

from quorate.exchange.topologies import Neighbors, Topology, declared_period

SEARCHED = 32
"""The number of steps that are searched for a topology's period, if it declares none."""

_DENSE = 500  # workers up to which all eigenvalues are computed
_STILL_DENSE = 1_500  # the same limit if a sparse solver does not find the second one
_NOTHING = 1e-12  # a second eigenvalue below this is a rounding error: the mean is exact

Matrix = Any
"""scipy.sparse.csr_array, float64, of shape (size, size)."""


def find_period(topology: Topology, size: int) -> int:
    """Return the period of a topology in steps.

    If it declares none, the period is searched in the first steps of some ranks. If they don't repeat, the result is
    `SEARCHED`: later steps are assumed to be similar.
    """
    declared = declared_period(topology, size)
    if declared is not None:
        return declared
    ranks = range(0, size, max(1, size // 16))
    seen = [[list(topology(rank, size, step)) for rank in ranks] for step in range(SEARCHED)]
    return next((p for p in range(1, SEARCHED // 2 + 1) if seen[p:] == seen[:-p]), SEARCHED)


def matrix(rows: Sequence[Neighbors]) -> Matrix:
    """Build the sparse mixing matrix from each rank's (peer, weight) pairs."""
    counts = [len(row) for row in rows]
    peers = np.fromiter((peer for row in rows for peer, _ in row), dtype=np.int64, count=sum(counts))
    weights = np.fromiter((weight for row in rows for _, weight in row), dtype=np.float64, count=sum(counts))
    return sparse.csr_array((weights, peers, np.cumsum([0, *counts])), shape=(len(rows), len(rows)))


def matrices(topology: Topology, size: int) -> list[Matrix]:
    """Return the mixing matrices of one period."""
    return [matrix([topology(rank, size, step) for rank in range(size)]) for step in range(find_period(topology, size))]


def column_stochastic(one: Matrix) -> Matrix:
    """Divide each column by its sum: the mixing matrix of push-sum."""
    return one @ sparse.diags_array(1 / one.sum(axis=0))


def find_components(steps: Sequence[Matrix], *, directed: bool = False) -> list[list[int]]:
    """Return the connected components of the union of all steps' graphs.

    Args:
        directed: whether to return strongly connected components, in which each worker reaches all others along the
            edges' direction.

    Returns:
        Ranks in ascending order; the component of rank 0 first.
    """
    total = steps[0]
    for one in steps[1:]:
        total = total + one
    count, labels = csgraph.connected_components(total, directed=True, connection="strong" if directed else "weak")
    found = [np.flatnonzero(labels == label).tolist() for label in range(count)]
    return sorted(found)


def spectral_gap(topology: Topology, size: int) -> float:
    """Return the spectral gap, which measures how fast mixing converges to consensus.

    Returns:
        1 - rho, in [0, 1], where rho is the asymptotic factor of the consensus distance per step: the second largest
        modulus of an eigenvalue of the mixing matrix. For a graph that changes, it is that of the product over one
        period, to the power 1 / period. 0 if the graph is not connected; 1 if all workers have the exact mean within a
        period.

    Raises:
        RuntimeError: if it can't be computed in reasonable time: for over 1,500 workers on a graph that mixes slowly
            and changes, or whose mixing matrix is not normal.
    """
    return compute_gap(matrices(topology, size))


def compute_gap(steps: Sequence[Matrix]) -> float:
    """Return the spectral gap per step of the product of mixing matrices; see `spectral_gap`."""
    size = steps[0].shape[0]
    if size == 1:
        return 1.0
    modulus = _second_dense(steps) if size <= _DENSE else _second_sparse(steps)
    return 1.0 if modulus < _NOTHING else max(0.0, 1 - modulus ** (1 / len(steps)))


def _symmetric(one: Matrix) -> bool:
    """Return whether a matrix equals its transpose, up to a small tolerance."""
    return bool(abs(one - one.T).max() < _NOTHING)


def _second_dense(steps: Sequence[Matrix]) -> float:
    """Return the second largest eigenvalue modulus of the product of the mixing matrices, by a dense solver."""
    product = torch.from_numpy(steps[0].toarray())
    for one in steps[1:]:
        product = torch.from_numpy(one @ product.numpy())
    if (product @ product.T - product.T @ product).abs().max() < _NOTHING:  # normal: singular values are the moduli
        return float(torch.linalg.svdvals(product)[1])
    return float(torch.linalg.eigvals(product).abs().sort().values[-2])


def _second_sparse(steps: Sequence[Matrix]) -> float:
    """Return the second largest eigenvalue modulus of the product of the mixing matrices, by sparse solvers."""
    if len(steps) == 1:
        (one,) = steps
        if _symmetric(one):
            return _second_symmetric(one)
        squared = one.T @ one
        if abs(squared - one @ one.T).max() < _NOTHING:  # normal: its eigenvalues are the squares of the moduli
            return float(np.sqrt(_second_symmetric(squared)))
    try:
        return _second_of_product(steps)
    except sparse_linalg.ArpackNoConvergence:
        if steps[0].shape[0] > _STILL_DENSE:
            raise
        return _second_dense(steps)


def _second_symmetric(one: Matrix) -> float:
    """Return the second largest modulus of an eigenvalue of a symmetric, doubly stochastic matrix.

    The Lanczos method finds it in few products unless it is near 1, as on a ring. On such graphs, which have few edges,
    shift and invert finds it.
    """
    start = np.random.default_rng(0).standard_normal(one.shape[0])
    try:
        values = sparse_linalg.eigsh(one, k=4, which="LM", ncv=60, maxiter=20, v0=start, return_eigenvectors=False)
    except sparse_linalg.ArpackNoConvergence:
        near_one = sparse_linalg.eigsh(one, k=2, sigma=1 + 1e-6, v0=start, return_eigenvectors=False)
        lowest = 2 * one.diagonal().min() - 1  # Gershgorin
        if -lowest > min(near_one):
            lowest = sparse_linalg.eigsh(one, k=1, which="SA", tol=1e-6, v0=start, return_eigenvectors=False)[0]
        return float(max(min(near_one), -lowest))
    return float(sorted(abs(values))[-2])


def _second_of_product(steps: Sequence[Matrix]) -> float:
    """Return the second largest eigenvalue modulus of a product of mixing matrices, without forming the product."""
    size, rng = steps[0].shape[0], np.random.default_rng(0)

    def product(x: Any) -> Any:
        """Multiply a vector by the mixing matrices of all steps in turn."""
        for one in steps:
            x = one @ x
        return x

    start = rng.standard_normal(size)
    once = product(start)
    if np.linalg.norm(product(once) - once) < _NOTHING * np.linalg.norm(start):  # all differences have vanished
        return 0.0
    operator = sparse_linalg.LinearOperator(steps[0].shape, matvec=product, dtype=np.float64)
    values = sparse_linalg.eigs(operator, k=6, which="LM", ncv=60, maxiter=30, v0=start, return_eigenvectors=False)
    return float(sorted(abs(values))[-2])  # asked for two, ARPACK may miss one
