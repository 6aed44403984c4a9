"""Places of workers in a mesh."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from quorate.core.errors import RecipeError
from quorate.core.mesh import Mesh


def test_neighbouring_ranks_divide_layers():
    mesh = Mesh(data=2, within=2)
    assert mesh.shape(12) == (2, 3, 2)
    place = mesh.place(7, 12)
    assert place == (1, 0, 1)
    assert [mesh.ranks(12, place, name) for name in ("data", "stage", "within")] == [[1, 7], [7, 9, 11], [6, 7]]


def test_speed_shares_follow_the_slowest_replica():
    mesh = Mesh(data=2, within=2, shares="speed")
    assert mesh.with_speeds([1, 2, 1, 4]).weights == (4, 1)
    assert Mesh(within=3).weights == (1, 1, 1)
    with pytest.raises(RecipeError, match="needs a recipe with its"):
        mesh.weights  # noqa: B018


@pytest.mark.parametrize("shares", ["sped", [0, 1], [1, float("nan")], [True, 1], 3])
def test_invalid_shares_are_refused_with_an_example(shares):
    with pytest.raises(ValidationError, match=r'write numbers above 0, e.g. \[2, 1\], or "speed", not'):
        Mesh(within=2, shares=shares)


def test_there_is_a_share_for_each_worker():
    with pytest.raises(RecipeError, match="`shares` has 3 numbers, but within = 2"):
        Mesh(within=2, shares=[1, 2, 3]).shape(4)


@given(st.integers(1, 3), st.integers(1, 4), st.integers(1, 3), st.data())
def test_each_rank_is_at_its_place_in_each_dimension(data, stages, within, drawn):
    order = (0, *drawn.draw(st.permutations(range(1, stages)))) if drawn.draw(st.booleans()) else None
    mesh, size = Mesh(data=data, stage=stages, within=within, order=order), data * stages * within
    assert len({mesh.place(rank, size) for rank in range(size)}) == size
    for rank in range(size):
        place = mesh.place(rank, size)
        for dimension in ("data", "stage", "within"):
            assert mesh.ranks(size, place, dimension)[getattr(place, dimension)] == rank


def test_the_order_names_the_worker_of_each_stage():
    assert Mesh(data=2, order=(0, 2, 1)).ranks(6, Mesh().place(0, 1), "stage") == [0, 2, 1]


@pytest.mark.parametrize("order", [(1, 0), (0, 0), (0,), (0, 1, 2)])
def test_invalid_stage_order_is_refused(order):
    with pytest.raises(RecipeError, match="`order`") as refused:
        Mesh(order=order).shape(2)
    assert refused.value.hint == "order = [0, 1]"
