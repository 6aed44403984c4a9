"""The shards of a fragment, and the late changes that join them."""

from __future__ import annotations

import torch

from quorate.core.prng import Rand, StepContext
from quorate.exchange.exchange import Exchange
from quorate.programs.local_steps.change_buckets import make_bucket
from quorate.programs.local_steps.fragments import Fragment, Outgoing
from quorate.programs.local_steps.routes import ReduceScatter, Sent
from tests.programs.local_steps.group import Network, make_layout


def make_route():
    """Return the route of the second of two workers, and a fragment whose third bucket has running statistics."""
    layout = make_layout(5, statistics=2)
    places = [slice(0, 1), slice(1, 5), slice(5, 7)]
    fragment = Fragment([make_bucket(each, layout, Exchange(), torch.empty(0)) for each in places])
    return ReduceScatter(Network(2).nodes[1], layout, None, measures=False), fragment


def test_the_listed_shards_have_parameters():
    route, fragment = make_route()
    shards = [[(position, each.place) for position, each in route.list_shards(fragment, owner)] for owner in (0, 1)]
    assert shards == [[(1, slice(1, 3))], [(0, slice(0, 1)), (1, slice(3, 5))]]


def test_a_late_change_is_added_to_a_copy_of_the_residual():
    route, fragment = make_route()
    residuals = {"3_5": torch.tensor([10.0, 20.0])}
    messages = [(torch.tensor([4.0]),), (torch.tensor([8.0, -12.0]),)]
    sums = route.add_late(fragment, messages, 0.25, residuals, StepContext(0, 0, 1, Rand(0)))
    assert {name: each.tolist() for name, each in sums.items()} == {"0_1": [1], "3_5": [12, 17]}
    assert residuals["3_5"].tolist() == [10, 20]


def test_a_fragment_without_entries_waits_for_its_note():
    waits = []
    Sent(Fragment([]), Outgoing([], [], lambda: waits.append("note")), [], 1.0).wait()
    assert waits == ["note"]
