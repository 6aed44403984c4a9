from dataclasses import replace
from itertools import combinations

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.core.messages import Ragged
from quorate.privacy.secure_aggregation import InvalidUploads, NotRecoverable, Refused
from quorate.privacy.secure_aggregation.common.encrypted_sums import digests
from quorate.privacy.secure_aggregation.common.joint_key import groups
from quorate.privacy.secure_aggregation.homomorphic import Homomorphic
from quorate.runs.recipe.recipe import parse
from quorate.runs.run import simulate
from tests.privacy.secure_aggregation.encrypted_lab import CLIENTS, LIKE, Federation, prepared
from tests.privacy.secure_aggregation.protocols import DictVault

RECIPE = """
[task]
name = "digits"
[program]
name = "federated"
rounds = 2
cohort = 3
[optimizer]
name = "sgd"
lr = 0.1
"""


@pytest.fixture(params=[pytest.param(each, marks=pytest.mark.integration) for each in ("seal", "openfhe")])
def library(request):
    if request.param == "openfhe":
        request.getfixturevalue("openfhe")
    return request.param


@pytest.mark.slow
@pytest.mark.parametrize("lost", [set(), {("survivors", 0)}, {("sum", 0)}, {("sum", 1)}])
def test_the_sum_is_exact_with_each_holder_lost(library, lost):
    federation = prepared(library)
    given, expected = federation.uploads([1, 8, 3])
    found = federation.recover(given, lambda *each: each in lost)
    assert all(map(torch.equal, found, expected))


def test_a_sum_of_several_ciphertexts_is_exact(library):
    federation = prepared(library)
    like = (torch.empty(20000, dtype=torch.int32),)
    given, expected = federation.uploads([2, 1, 1], like)
    assert given[0].message()[-1].shape[-4] == {"seal": 5, "openfhe": 2}[library]
    assert torch.equal(federation.recover(given)[0], expected[0])


def test_fewer_holders_than_the_threshold_decrypt_nothing(library):
    federation = prepared(library)
    given, _ = federation.uploads([1, 1, 1])
    with pytest.raises(NotRecoverable, match="1 key holders take part, and 2 are needed"):
        federation.recover(given, lambda kind, client: kind == "sum" and client > 0)


def test_holders_open_no_sum_of_few_clients_and_no_upload_twice(library):
    federation = prepared(library)
    given, expected = federation.uploads([1, 1, 1, 1])
    with pytest.raises(NotRecoverable):
        federation.recover(given[:2])
    assert "the sum of 2 clients' updates, and the minimum is 3" in federation.refusals[0]
    for _ in range(2):  # a server that has restarted asks for the same sum again
        assert torch.equal(federation.recover(given)[0], expected[0])
    with pytest.raises(NotRecoverable):
        federation.recover(given[:3])
    assert "is in another sum" in federation.refusals[0]


@pytest.mark.parametrize(
    ("kind", "name", "why"),
    [
        ("survivors", "digests", "not sent the sum of the clients' updates"),
        ("sum", "sum", "does not match its digests"),
    ],
)
def test_holders_refuse_a_single_update_passed_off_as_a_sum(openfhe, kind, name, why):
    federation = prepared("openfhe")
    given, _ = federation.uploads([1, 1, 1])
    seconds = given[0].message()[2][:, 1]
    false = {name: (digests(seconds) if name == "digests" else seconds,)}
    with pytest.raises(NotRecoverable):
        federation.recover(
            given,
            altered=lambda of, request: request | (false if of == kind else {}),
        )
    assert why in federation.refusals[0]


def without_checks(kind, request):
    return request | {"checks": Ragged((request["checks"][0][:0],))} if kind == "sum" else request


def test_holders_decrypt_nothing_that_none_has_checked(openfhe):
    federation = prepared("openfhe")
    given, _ = federation.uploads([1, 1, 1])
    with pytest.raises(NotRecoverable):
        federation.recover(given, altered=without_checks)
    assert "too few key holders have verified" in federation.refusals[0]


def test_invalid_uploads_are_named(library):
    federation = prepared(library)
    given, _ = federation.uploads([1, 1, 1])
    holders, proof, *seeds, rows = given[2].message()
    invalid = {
        "not signed": (holders, proof, *(each.roll(1, -1) for each in (*seeds, rows))),
        "made with another public key": (holders + 1, proof, *seeds, rows),
        "no residues": (holders, proof, *seeds, rows - 2**60),
    }
    for why, message in invalid.items():
        altered = given[2]._replace(message=lambda message=message: message)
        with pytest.raises(InvalidUploads, match=f"client {given[2].client}: .*{why}"):
            federation.recover([*given[:2], altered])
    with pytest.raises(InvalidUploads, match=r"client 0: .*not signed"):
        federation.recover([*given, given[0]._replace(client=0)])


def test_clients_refuse_a_public_key_of_the_server(openfhe, scheme):
    federation = prepared("openfhe")
    announcement = federation.announcement
    with pytest.raises(Refused, match="not the one that its holders have signed"):
        federation.upload(0, 1, announcement | {"key": (scheme.keys(None)[0].view(torch.uint8),)})


def test_clients_refuse_holders_that_are_no_members(library):
    federation = prepared(library)
    announcement = federation.announcement
    stranger = replace(federation.participants[5], members=[bytes(32)] * CLIENTS)
    with pytest.raises(Refused, match="`members`"):
        federation.protocol.protect(LIKE, announcement, stranger)


def test_a_client_that_fails_while_keys_are_made_is_replaced(library):
    federation = Federation(library)
    steps = federation.protocol.prepare(0, range(CLIENTS), CLIENTS)
    _, announcement = federation.run(steps, lambda kind, client: (kind, client) in {("keys", 0), ("shares", 2)})
    assert announcement["holders"][0][:, 0].tolist() == [1, 3, 4]


def test_holders_with_lost_keys_are_skipped_or_replaced(library):
    federation = Federation(library, like=(torch.empty(50, dtype=torch.int32),))
    _, announcement = federation.run(federation.protocol.prepare(0, range(CLIENTS), CLIENTS))
    for lost in ([0], [0, 1]):
        for each in lost:
            federation.participants[each] = replace(federation.participants[each], vault=DictVault())
        renewed = federation.run(federation.protocol.renew(announcement, lost, range(2, CLIENTS), CLIENTS))
        assert (renewed is announcement) == (len(lost) == 1)
        made = [federation.upload(each, 1, renewed) for each in (3, 4, 5)]
        (found,) = federation.recover([upload for _, upload in made])
        assert torch.equal(found, sum(words[0] for words, _ in made))


@pytest.mark.slow
def test_a_federation_trains_as_with_masks(library, tmp_path, without_reports):
    results = [
        simulate(parse(f"{RECIPE}[privacy]\nsecure_aggregation = {protocol}\n", name, tmp_path), 3, tmp_path / name)
        for name, protocol in {
            "masks": "true",
            "encryption": f"{{name = 'homomorphic', holders = 3, library = '{library}'}}",
        }.items()
    ]
    assert results[0]["parameters_sha256"] == results[1]["parameters_sha256"]


@pytest.mark.parametrize(("holders", "threshold"), [(5, 3), (5, 5), (4, 3), (7, 4)])
def test_any_t_holders_have_all_keys_and_fewer_lack_one(holders, threshold):
    keys = groups(holders, threshold)
    for present in combinations(range(holders), threshold):
        assert all(set(present) & set(group) for group in keys)
    for present in combinations(range(holders), threshold - 1):
        assert any(not set(present) & set(group) for group in keys)


@pytest.mark.parametrize(
    ("protocol", "numbers", "problem"),
    [
        (Homomorphic(5, 2), (10, 10, 5), "must be more than half"),
        (Homomorphic(3, 4), (10, 10, 5), "must be more than half"),
        (Homomorphic(9, 5, library="openfhe"), (10, 10, 5), "126 keys"),
        (Homomorphic(65), (70, 10, 5), "65 keys"),
        (Homomorphic(python="python3.10", library="seal"), (10, 10, 5), "runs OpenFHE"),
        (Homomorphic(5), (4, 4, 3), r"more key holders \(5\) than clients \(4\)"),
        (Homomorphic(), (10, 10, 1), "can't be protected"),
        (Homomorphic(), (10, 20, 5), "too large"),
    ],
)
def test_insecure_protocol_parameters_are_refused(protocol, numbers, problem):
    with pytest.raises(RecipeError, match=problem):
        protocol.check(*numbers)
    Homomorphic().check(10, 10, 5)


def test_it_says_who_can_read_what():
    assert Homomorphic().visibility(10)["3 of 5 key holders with the server"] == "each client's update"
