from __future__ import annotations

import math
from functools import partial

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.exchange.topologies.ring import ring
from quorate.exchange.topologies.torus import shape, torus
from quorate.exchange.topology_spectrum import spectral_gap
from tests.exchange.topologies.matrices import mixing_matrix


def adjacent(one, other, height, width):
    """Whether two workers are neighbours in a row or column, by coordinates."""
    (row, column), (other_row, other_column) = divmod(one, width), divmod(other, width)
    down, right = (row - other_row) % height, (column - other_column) % width
    return (down == 0 and right in (1, width - 1)) or (right == 0 and down in (1, height - 1))


@pytest.mark.parametrize(("height", "width"), [(3, 3), (2, 4), (2, 2), (4, 5), (2, 3), (1, 7), (5, 2)])
def test_agrees_with_the_definition(height, width):
    size = height * width
    links = torch.tensor(
        [[float(one == other or adjacent(one, other, height, width)) for other in range(size)] for one in range(size)],
        dtype=torch.float64,
    )
    matrix = mixing_matrix(partial(torus, rows=height), size)
    assert torch.equal(matrix, links / links.sum(dim=1, keepdim=True))
    assert torch.equal(matrix, mixing_matrix(partial(torus, columns=width), size))


@pytest.mark.parametrize(
    ("size", "expected"), [(1, (1, 1)), (7, (1, 7)), (12, (3, 4)), (16, (4, 4)), (1000, (25, 40)), (1024, (32, 32))]
)
def test_is_as_square_as_the_number_of_workers_allows(size, expected):
    assert shape(size) == expected


@pytest.mark.parametrize("size", [1, 2, 3, 7])
def test_one_row_is_a_ring(size):
    assert torch.equal(mixing_matrix(partial(torus, rows=1), size), mixing_matrix(ring, size))


@pytest.mark.parametrize(("height", "width"), [(3, 3), (4, 5), (6, 8)])
def test_the_spectrum_is_that_of_a_kronecker_sum_of_two_rings(height, width):
    expected = sorted(
        (1 + 2 * math.cos(2 * math.pi * j / height) + 2 * math.cos(2 * math.pi * k / width)) / 5
        for j in range(height)
        for k in range(width)
    )
    given = partial(torus, rows=height, columns=width)
    assert torch.linalg.eigvalsh(mixing_matrix(given, height * width)).tolist() == pytest.approx(expected, abs=1e-12)
    rest = max(abs(value) for value in expected[:-1])
    assert spectral_gap(given, height * width) == pytest.approx(1 - rest, abs=1e-12)


@pytest.mark.parametrize(
    ("size", "settings", "message"),
    [
        (8, {"rows": 3}, "a torus of 8 workers can't have rows = 3: it does not divide 8\nhint: rows = 2"),
        (8, {"columns": 0}, "a torus of 8 workers can't have columns = 0: it does not divide 8\nhint: columns = 2"),
        (
            8,
            {"rows": 2, "columns": 2},
            "a torus of 2 rows and 2 columns has 4 workers, not 8\nhint: set rows = 2 only",
        ),
    ],
)
def test_refuses_rows_and_columns_that_do_not_fit(size, settings, message):
    with pytest.raises(RecipeError) as caught:
        torus(0, size, 0, **settings)
    assert str(caught.value) == message
