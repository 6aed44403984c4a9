"""Blurs the last digits of the sums whose weights depend on a query's coefficients.

Exact sums at several coefficients give the higher moments of the columns, and a high moment is that of the most extreme
person. This needs many digits, of which standard errors use only a few. Gradients stay exact, and so do the estimates.
"""

from __future__ import annotations

import hashlib

import numpy as np

from quorate.tasks.records import Floats

NOISE = 3e-4
"""The standard deviation of the noise, relative to the part of an average row in a sum."""


class Blur:
    """Adds noise that follows from a site's rows and a query, so that repeating the query does not average it out.

    Args:
        arrays: The design matrix (n, width), and all others on which the sums depend; none: sums stay exact.
    """

    def __init__(self, *arrays: Floats) -> None:
        self._rows = len(arrays[0]) if arrays else 0
        digest = hashlib.sha256(b"".join(each.tobytes() for each in arrays)).digest()
        self._chance = np.random.default_rng(list(digest))

    def blur_number(self, total: float) -> float:
        """Return a sum to which each row adds about 1, such as a log-likelihood."""
        if not self._rows:
            return total
        return total + self._chance.normal(0, NOISE)

    def blur_matrix(self, matrix: Floats) -> Floats:
        """Return a positive semi-definite matrix with the same relative noise in every direction.

        Noise on each entry would be magnified in the inverse, and would hide collinearity and separation.
        """
        if not self._rows or not np.isfinite(matrix).all():
            return matrix
        sizes = np.sqrt(np.diag(matrix))
        divisors = np.where(sizes > 0, sizes, 1.0)
        values, vectors = np.linalg.eigh(matrix / divisors / divisors[:, None])
        root = sizes[:, None] * vectors * np.sqrt(values.clip(min=0))
        noise = self._chance.normal(0, NOISE / self._rows, matrix.shape)
        return np.asarray(matrix + root @ (noise + noise.T) @ root.T / np.sqrt(2))
