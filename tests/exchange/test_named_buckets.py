from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import QuorateError
from quorate.core.trees import flatten
from quorate.exchange.named_buckets import bucket_layout, join_state, split_state
from tests.tiny import randn

SHAPES = [(f"layer{number}.weight", torch.Size((number + 1, 3))) for number in range(6)]


def layouts_of(places):
    """Return the layouts of buckets that end before each of these parameters."""
    ends = sorted({*places, len(SHAPES)} - {0})
    return [bucket_layout(SHAPES[start:end], torch.float32) for start, end in zip([0, *ends[:-1]], ends, strict=True)]


def initial(layout):
    return {"codec": {"0": {}}, "factors": torch.zeros(2, 2), "residual": torch.zeros(layout.numel)}


cuts = st.lists(st.integers(0, 5), max_size=3)


@given(before=cuts, after=cuts)
def test_residuals_are_kept_by_parameter_for_buckets_of_any_size(before, after):
    held = {}
    for number, layout in enumerate(layouts_of(before)):
        state = {**initial(layout), "residual": randn(1, layout.numel, seed=number)[0], "factors": torch.ones(2, 2)}
        held |= split_state(state, layout)
    assert {name for name in held if name.startswith("residual/")} == {f"residual/{name}" for name, _ in SHAPES}
    for layout in layouts_of(after):
        state = join_state(initial(layout), layout, held, complete=True)
        for name, view in layout.views(state["residual"]).items():
            assert torch.equal(view, held[f"residual/{name}"])
        same = [names_of(layout) == names_of(each) for each in layouts_of(before)]
        assert bool(state["factors"].any()) is any(same)


def names_of(layout):
    return [name for name, _, _ in layout.places]


def test_saved_codec_states_are_copies():
    (layout,) = layouts_of([])
    state = initial(layout)
    held = split_state(state, layout)
    state["residual"] += 1
    assert all(not each.any() for each in held.values())
    again = join_state(initial(layout), layout, held)
    flatten(again)["residual"].add_(1)
    assert all(not each.any() for each in held.values())


def test_a_codec_state_of_another_shape_is_refused_and_a_missing_one_if_it_must_be_complete():
    (layout,) = layouts_of([])
    join_state(initial(layout), layout, {"residual/elsewhere": torch.ones(3)})
    with pytest.raises(QuorateError, match=r"should have the shape \[1, 3\], but it is missing"):
        join_state(initial(layout), layout, {}, complete=True)
    with pytest.raises(QuorateError, match=r"but it has the shape \[3, 1\]"):
        join_state(initial(layout), layout, {"residual/layer0.weight": torch.ones(3, 1)})
