from __future__ import annotations

from math import inf

import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.messages import Ragged
from quorate.core.trees import flatten, nest
from quorate.engines.federated_simulator.availability import Disconnection
from quorate.engines.federated_simulator.requests import InFlightRequest, Phase, requests_from_tree, requests_to_tree
from quorate.federated import InMemoryReply, Request

times = st.floats(0, 1e9) | st.just(inf)
numbers = st.dictionaries(st.sampled_from(["factor", "steps"]), st.floats(-1e9, 1e9))


@given(st.sampled_from(Phase), times, times, numbers, st.booleans(), st.text(max_size=9), st.booleans())
def test_a_saved_request_is_loaded_unchanged(phase, since, due, numbers, done, why, ragged):
    message = (torch.arange(3.0), torch.tensor([2, 1]))
    update = Ragged(message) if ragged else message
    request = Request(4, {"parameters": (torch.ones(5),)}, numbers)
    result = (
        {"codec": {"update": {"residual": torch.ones(2)}}},
        InMemoryReply(7, 4, {"update": update}, {"loss": 0.5}),
    )
    pending = InFlightRequest(
        7, request, 12, Disconnection(since, due, why), since, phase, due, 3, result if done else None
    )
    (found,) = requests_from_tree(nest(flatten(requests_to_tree([pending]))))
    assert (found.client, found.number, found.phase, found.since, found.due, found.order) == (
        7,
        12,
        phase,
        since,
        due,
        3,
    )
    assert found.disconnection == pending.disconnection
    assert (found.request.round, found.request.kind, found.request.numbers) == (4, "train", numbers)
    assert torch.equal(found.request.tensors["parameters"][0], torch.ones(5))
    if not done:
        assert found.result is None
        return
    memory, reply = found.result
    assert flatten(memory).keys() == {"codec.update.residual"}
    assert type(reply.message("update")) is type(update)
    assert all(torch.equal(a, b) for a, b in zip(reply.message("update"), message, strict=True))
    assert reply.numbers == {"loss": 0.5}


def test_requests_of_one_round_share_the_broadcast():
    request = Request(1, {"parameters": (torch.ones(1000),)})
    requests = [InFlightRequest(client, request, client + 1, Disconnection(inf, inf, ""), 0.0) for client in range(50)]
    assert sum(tensor.numel() for tensor in flatten(requests_to_tree(requests)).values()) < 2000
    found = requests_from_tree(requests_to_tree(requests))
    assert all(each.request.tensors is found[0].request.tensors for each in found)
