"""What the key holder answers to a server that asks for whatever it likes."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from quorate.core.keys import Signer
from quorate.core.messages import Ragged
from quorate.federated.encrypted_proofs import key_holder
from quorate.federated.encrypted_proofs.key_holder import Verdict
from quorate.federated.encrypted_proofs.receipts import read_receipt
from quorate.privacy.encrypted_proofs.ckks import compute_constant_coefficient, load_context
from quorate.privacy.encrypted_proofs.key_holder import make_empty_query
from quorate.privacy.secure_aggregation import Refused
from tests.federated.encrypted_proofs.federation import Clients

pytestmark = pytest.mark.integration


@pytest.fixture
def clients():
    return Clients(privacy={"secure_aggregation": {"name": "encrypted_proofs", "repeats": 0}})


@pytest.fixture
def answers(monkeypatch):
    """The bits that the next decryptions yield."""
    bits = []
    monkeypatch.setattr(key_holder.cryptography, "answer_query", lambda query, secret: bits.pop(0))
    return bits


def ask_verdict(clients, receipt):
    queries = Ragged(each[None] for each in (receipt, *make_empty_query(62)))
    reply = clients.ask(0, "verdicts", {"queries": queries})
    return reply.messages["verdicts"][0].item(), reply.numbers["verdicts"]


def ask_sum(clients, uploads):
    tensors = torch.stack([each[0] for each in uploads]), torch.stack([each[1][:, 1] for each in uploads])
    return clients.ask(0, "sum", {"uploads": Ragged(tensors)}).messages["opening"][0]


def test_one_query_is_decrypted_for_each_signed_upload(clients, answers):
    answers += [False, True]
    first, second = clients.upload(1)[0], clients.upload(2)[0]
    assert [ask_verdict(clients, each) for each in (first, first, second, first)] == [(0, 1), (0, 1), (1, 2), (0, 2)]
    altered = first.clone()
    altered[4] += 1
    stranger = Signer(bytes(32))
    others = [replace(read_receipt(first), client=client).sign(stranger) for client in (0, 1, 4)]
    for receipt in (altered, *others, Clients().upload(3)[0]):
        assert ask_verdict(clients, receipt) == (Verdict.NOT_SIGNED, 2)


def test_a_client_that_helps_the_server_gets_no_more_answers_than_others(clients, answers):
    answers += [True, True]
    receipt, signer = read_receipt(clients.upload(1)[0]), clients.function.simulated_secrets.participant(1, 0).signer
    verdicts = [ask_verdict(clients, replace(receipt, round=round).sign(signer))[0] for round in range(3)]
    assert verdicts == [Verdict.PASSED, Verdict.PASSED, Verdict.TOO_MANY]


def test_a_clients_ciphertext_that_is_sent_as_a_check_yields_one_bit_once(clients):
    receipt, _, _, rows = clients.upload(1)
    row = rows[0, :, :2]  # the same plaintext modulo two primes, as in a query
    mean, primes = compute_constant_coefficient(row[0]), load_context().primes[:2]
    nothing = torch.zeros_like(row[1])
    nothing[:, 0] = 1  # SEAL refuses a polynomial of zeros

    def ask(limit):
        query = make_empty_query(62)._replace(
            polynomials=torch.stack([row[1], nothing, nothing]),
            offset=torch.tensor([mean % prime for prime in primes]),
            limit=torch.tensor([limit], dtype=torch.float64),
            sizes=rows[:1, :, :1].expand(2, -1, -1, -1),
        )
        return clients.ask(0, "verdicts", {"queries": Ragged(each[None] for each in (receipt, *query))})

    for reply in map(ask, (0.0, 2.0**60, float("inf"))):
        assert {name: [each.tolist() for each in message] for name, message in reply.messages.items()} == {
            "verdicts": [[Verdict.FORGED]]
        }
        assert reply.numbers == {"samples": 0.0, "steps": 0.0, "loss": 0.0, "verdicts": 1}


def test_only_sums_of_enough_signed_uploads_of_one_round_are_opened_and_each_upload_once(answers):
    clients = Clients()
    a, b, c, d = (clients.upload(client) for client in range(4))
    later, other_model = clients.upload(2, round=1), clients.upload(1, parameters=torch.zeros(62))
    answers.append(False)
    ask_verdict(clients, (forged := clients.upload(3))[0])
    for uploads, why in [
        ([a, b], "at least 3 clients"),
        ([a, b, b], "one upload of each"),
        ([a, b, later], "in one round"),
        ([a, other_model, c], "from one model"),
        ([a, clients.upload(1, unit=2.0**18), c], "with one scale"),
        ([a, b, (c[0], c[3])], "not those that the clients have signed"),
        ([a, b, forged], "failed its check"),
    ]:
        with pytest.raises(Refused, match=why):
            ask_sum(clients, uploads)
    assert torch.equal(ask_sum(clients, [a, b, c]), ask_sum(clients, [c, b, a]))
    with pytest.raises(Refused, match="part of another sum"):
        ask_sum(clients, [a, b, c, d])


def test_other_clients_hold_no_keys(clients):
    with pytest.raises(Refused, match="key holder is client 0"):
        clients.ask(1, "keys", {})
