"""Private predictions over the connections of a federation, on this machine's loopback."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
import torch
from torch import nn

from quorate.core.errors import DataError, RunError
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.programs.private_prediction.roles import Offer
from quorate.serving.private.federation import participate, relay_once, require_role
from tests.engines.federation_lab import create_identities, run
from tests.serving.private.relayed_prediction import FAST, TWO, predicted
from tests.tiny import cnn, randn

X = randn(10, 1, 6, 6)


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    return create_identities(tmp_path_factory.mktemp("identities"), 5)


@pytest.mark.integration
def test_the_first_client_alone_learns_the_classes(identities):
    model = cnn()
    with torch.no_grad():
        outputs = model(X)
    first, second = outputs.topk(2).values.T
    clear = first - second > 1e-3
    outcomes, log = run(lambda: predicted(identities, {0: X, 3: Offer(model, (1, 6, 6), 8)}))
    assert torch.equal(outcomes[0].classes[clear], outputs.argmax(1)[clear])
    assert [each.classes for each in outcomes[1:4]] == [None] * 3
    assert outcomes[4] is None
    assert sum("messages between clients are encrypted" in line for line in log) == 4


@pytest.mark.integration
def test_all_participants_end_with_the_reason_if_one_fails(identities):
    outcomes, _ = run(lambda: predicted(identities, {0: X, 3: Offer(cnn(), (6,), 8)}))
    assert [type(each) for each in outcomes] == [RunError] * 5
    assert all("the model takes (6,)" in each.problem for each in outcomes)


@pytest.mark.integration
def test_two_parties_need_no_other_client(identities):
    model = cnn()
    (client, owner, relay), log = run(lambda: predicted(identities, {0: X[:2], 1: Offer(model, (1, 6, 6))}, TWO))
    assert torch.equal(client.classes, model(X[:2]).argmax(1))
    assert (owner.classes, relay) == (None, None)
    assert sum("messages between clients are encrypted" in line for line in log) == 2


@pytest.mark.integration
def test_only_the_client_learns_which_input_is_too_large(identities):
    given = {0: torch.full((1, 3), 777.0), 1: Offer(nn.Linear(3, 2), (3,))}
    (client, *others), log = run(lambda: predicted(identities, given, TWO))
    assert "an input is 777" in client.problem
    assert [type(each) for each in others] == [RunError] * 2
    assert not any("is 777" in str(each) for each in (*others, *log))


@pytest.mark.integration
def test_the_owner_does_not_learn_that_a_value_was_out_of_range(identities):
    model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 2))
    nn.init.constant_(model[0].weight, 100.0)
    (client, owner, relay), _ = run(
        lambda: predicted(identities, {0: torch.tensor([[99.0]]), 1: Offer(model, (1,))}, TWO)
    )
    assert isinstance(client, DataError)
    assert (owner.classes, relay) == (None, None)


@pytest.mark.integration
def test_a_relay_cannot_choose_another_protocol_for_the_client(identities):
    async def connect():
        port = asyncio.get_running_loop().create_future()
        relaying = asyncio.create_task(
            relay_once(ServerIdentity.load(identities), "127.0.0.1:0", FAST, lambda line: None, port.set_result)
        )
        client = replace(ClientIdentity.load(identities.parent / "c0.json"), addresses=(f"127.0.0.1:{await port}",))
        try:
            await participate(client, X, settings=FAST, log=lambda line: None, protocol=TWO)
        finally:
            relaying.cancel()
            await asyncio.gather(relaying, return_exceptions=True)

    with pytest.raises(RunError, match=r"does not relay a two-party prediction\nhint: .* the same --protocol"):
        run(connect)


@pytest.mark.parametrize(
    ("number", "given", "problem"),
    [
        (0, None, "client 0 of this federation is the client with the inputs\nhint: --inputs FILE"),
        (1, X, "client 1 of this federation is the first server\nhint: neither --inputs nor --model"),
        (3, X, "client 3 of this federation is the model's owner\nhint: --model RUN"),
        (4, None, "client 4 has no role"),
    ],
)
def test_each_participant_is_told_what_its_role_needs(number, given, problem):
    with pytest.raises(RunError) as refused:
        require_role(number, given)
    assert str(refused.value).startswith(problem)


def test_a_federation_of_three_clients_is_too_small(tmp_path):
    identities = create_identities(tmp_path, 3)
    with pytest.raises(RunError, match=r"has 4 participants, but .* has 3 clients"):
        run(lambda: relay_once(ServerIdentity.load(identities), "127.0.0.1:0"))
