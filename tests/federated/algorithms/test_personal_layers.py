"""The choice of personal layers in `fed_per` and `fed_rep`."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.federated.algorithms.common.personal_layers import gather_slices, scatter_slices
from quorate.federated.algorithms.fed_per import FedPer
from tests.tiny import randn

NET = nn.Sequential(nn.Linear(2, 3), nn.Tanh(), nn.Linear(3, 3), nn.Linear(3, 1))  # 9, 12 and 4 parameters
LAYOUT = Layout.from_module(NET)


@pytest.mark.parametrize(
    ("named", "shared", "personal"),
    [
        (None, [(0, 21)], [(21, 25)]),
        (("3",), [(0, 21)], [(21, 25)]),
        (("0",), [(9, 25)], [(0, 9)]),
        (("2", "3"), [(0, 9)], [(9, 25)]),
        (("0.bias", "3"), [(0, 6), (9, 21)], [(6, 9), (21, 25)]),
    ],
)
def test_layers_are_named_by_prefixes(named, shared, personal):
    found = FedPer(named).places(LAYOUT)
    assert [[(place.start, place.stop) for place in places] for places in found] == [shared, personal]


def test_layer_prefix_matches_whole_name_segments_only():
    layout = Layout.from_module(nn.Sequential(*(nn.Linear(1, 1) for _ in range(12))))
    assert FedPer(("1",)).places(layout)[1] == (slice(2, 4),)


def test_taken_entries_can_be_put_back():
    flat = randn(1, 25)[0]
    for named in (None, ("0.bias", "3")):
        shared, personal = FedPer(named).places(LAYOUT)
        again = scatter_slices(
            scatter_slices(torch.zeros(25), shared, gather_slices(flat, shared)),
            personal,
            gather_slices(flat, personal),
        )
        assert torch.equal(again, flat)


@pytest.mark.parametrize(
    ("named", "says"),
    [
        (("head",), "the model has no `head`\nhint: known: `0`, `0.bias`"),
        (("3", "2.weigth"), "the model has no `2.weigth`\nhint: did you mean `2.weight`?"),
        (("0", "2", "3"), '(0, 2, 3) are all layers of the model, so that none is shared\nhint: name = "local_only"'),
    ],
)
def test_unknown_layers_are_refused(named, says):
    with pytest.raises(RecipeError) as raised:
        FedPer(named).check(None, LAYOUT)
    assert says in str(raised.value)


@pytest.mark.parametrize("normalization", [nn.BatchNorm1d(3), nn.GroupNorm(1, 3)])
def test_default_skips_a_normalization_that_is_declared_after_the_classifier(normalization):
    model = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1), normalization)
    layout = Layout.from_module(model, dict(model.named_buffers()))
    assert FedPer().places(layout)[1] == (slice(9, 13),)


def test_default_is_the_whole_layer_if_its_weight_is_parametrized():
    model = nn.Sequential(nn.Linear(2, 3), nn.utils.parametrizations.weight_norm(nn.Linear(3, 1)))
    assert FedPer().places(Layout.from_module(model))[1] == (slice(9, 14),)


def test_an_empty_list_of_layers_is_refused():
    with pytest.raises(RecipeError, match=r'is empty.*\nhint: name = "fed_avg"'):
        FedPer(())
