"""Private predictions over the connections of a federation, on this machine's loopback."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
import torch

from quorate.core.errors import RunError
from quorate.core.settings import FederationSettings
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.programs.private_prediction.roles import Offer
from quorate.serving.private.federation import participate, relay_once, require_role
from tests.engines.federation_lab import create_identities, run
from tests.tiny import cnn, randn

FAST = FederationSettings(absence=1.0, reconnect=0.01, chunk=1 << 16)
X = randn(10, 1, 6, 6)


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    return create_identities(tmp_path_factory.mktemp("identities"), 5)


async def predicted(identities, given):
    """Run the relay and four clients; return what each returns, or its error."""
    port, log = asyncio.get_running_loop().create_future(), []
    server = ServerIdentity.load(identities)
    relaying = asyncio.create_task(relay_once(server, "127.0.0.1:0", FAST, log.append, port.set_result))
    address = f"127.0.0.1:{await port}"
    own = [ClientIdentity.load(identities.parent / f"c{number}.json") for number in range(4)]
    running = [
        participate(replace(each, addresses=(address,)), given.get(each.number), settings=FAST, log=log.append)
        for each in own
    ]
    return await asyncio.gather(*running, relaying, return_exceptions=True), log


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


def test_all_participants_end_with_the_reason_if_one_fails(identities):
    outcomes, _ = run(lambda: predicted(identities, {0: X, 3: Offer(cnn(), (6,), 8)}))
    assert [type(each) for each in outcomes] == [RunError] * 5
    assert all("the model takes (6,)" in each.problem for each in outcomes)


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
