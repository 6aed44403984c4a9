"""What a client refuses to upload."""

from __future__ import annotations

from dataclasses import replace

import pytest

from quorate.core.errors import RunError
from quorate.privacy.secure_aggregation import Refused
from tests.federated.encrypted_proofs.federation import Clients

pytestmark = pytest.mark.integration


def test_a_client_encrypts_with_the_key_holders_keys_only():
    clients, (keys, card) = Clients(), Clients().keys["keys"]
    with pytest.raises(Refused, match="has not signed the public keys"):
        clients.upload(1, keys={"keys": (keys, clients.keys["keys"][1])})
    clients.upload(1)
    for client in (0, 1):
        with pytest.raises(Refused, match=r"other public keys|had the public key"):
            clients.upload(client, keys={"keys": (keys, card)})


def test_a_client_signs_as_many_uploads_as_the_recipe_says():
    clients = Clients(program={"rounds": 1}, privacy={"secure_aggregation": {"name": "encrypted_proofs", "repeats": 1}})
    clients.upload(1)
    clients.upload(1)
    with pytest.raises(Refused, match="has signed 2 uploads"):
        clients.upload(1, round=1)


def test_an_honest_client_sends_nothing_that_would_be_taken_for_a_forgery():
    clients = Clients()
    with pytest.raises(Refused, match="would not be precise enough"):
        clients.upload(1, unit=2.0**30)
    clients.upload(1)
    clients.training.task.train.x[clients.training.shards[1][0], 0] += 1
    with pytest.raises(Refused, match="not those to which it has committed"):
        clients.upload(1, round=1)


def test_a_client_notices_a_model_that_is_wrongly_recognised():
    clients = Clients()
    updates = clients.function.protected
    vars(updates)["network"] = replace(updates.network, loss_factor=1.1)
    with pytest.raises(RunError, match="differs from PyTorch's"):
        clients.upload(1)
