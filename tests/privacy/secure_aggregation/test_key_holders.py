"""Secure aggregation with key holders."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import RecipeError
from quorate.core.keys import Signer
from quorate.privacy.secure_aggregation import InvalidUploads, NotRecoverable, Refused, Upload
from quorate.privacy.secure_aggregation.key_holders import KeyHolders, _Groups
from tests.privacy.secure_aggregation.protocols import DictVault, participants, run, uploads_of


def words(seed, dtype=torch.int32, d=50):
    limit = torch.iinfo(dtype)
    generator = torch.Generator().manual_seed(seed)
    return (
        torch.randint(limit.min, limit.max, (d,), generator=generator, dtype=torch.int64).to(dtype),
        torch.randint(-(2**31), 2**31 - 1, (3,), generator=generator, dtype=torch.int64).to(torch.int32),
    )


def plain_sum(values, weights):
    return [
        sum(weights.get(client, 1) * each[part].long() for client, each in values.items()).to(each_type)
        for part, each_type in enumerate(next(iter(values.values()))[i].dtype for i in range(2))
    ]


@pytest.mark.integration
@settings(max_examples=25, deadline=None, derandomize=True)
@given(
    n=st.integers(2, 6),
    spare=st.integers(0, 2),
    seed=st.integers(0, 1000),
    dtype=st.sampled_from([torch.int8, torch.int16, torch.int32]),
)
def test_the_sum_is_that_of_the_plain_words_while_enough_holders_reply(n, spare, seed, dtype):
    t = n // 2 + 1 + spare % max(1, n - n // 2 - 1)
    protocol, size = KeyHolders(holders=n, threshold=t), n + 2
    clients = participants(size)
    _, announcement = run(protocol.prepare(0, range(size), size), protocol, words(0, dtype), clients)
    chosen = torch.randperm(size, generator=torch.Generator().manual_seed(seed)).tolist()
    values = {client: words(seed + client, dtype) for client in sorted(chosen[: max(2, size - spare)])}
    weights = {client: 1 + (seed + client) % 8 for client in values}
    uploads = uploads_of(protocol, values, announcement, clients, weights=weights)
    holders = range(n)
    absent = set(chosen) & set(holders)
    absent = set(sorted(absent)[: n - t])
    found = run(
        protocol.recover(uploads, words(0, dtype), size),
        protocol,
        words(0, dtype),
        clients,
        lambda kind, client: client in absent and (kind == "sum" or client % 2 == 0),
    )
    assert all(torch.equal(a, b) for a, b in zip(found, plain_sum(values, weights), strict=True))


@pytest.fixture
def three():
    protocol, clients = KeyHolders(), participants(5, minimum=3)
    _, announcement = run(protocol.prepare(0, range(5), 5), protocol, words(0), clients)
    values = {client: words(client) for client in range(5)}
    return protocol, clients, announcement, values


def test_with_fewer_holders_than_the_threshold_there_is_no_sum(three):
    protocol, clients, announcement, values = three
    uploads = uploads_of(protocol, values, announcement, clients)
    with pytest.raises(NotRecoverable, match="3 of 5 key holders reply, but 4 are needed"):
        run(protocol.recover(uploads, words(0), 5), protocol, words(0), clients, lambda kind, client: client > 2)


def test_any_t_holders_know_all_streams_and_fewer_lack_one():
    for n in range(1, 7):
        for t in range(n // 2 + 1, n + 1):
            groups = _Groups(n, t)
            for some in range(2**n):
                able = [holder for holder in range(n) if some >> holder & 1]
                known = {group for holder in able for group in groups.groups_containing(holder)}
                assert (len(known) == len(groups.members)) == (len(able) >= t)


def test_uploads_look_uniform(three):
    protocol, clients, announcement, _ = three
    (upload,) = uploads_of(protocol, {1: (torch.zeros(200_000, dtype=torch.int8),)}, announcement, clients)
    counts = torch.bincount(upload.message()[0].long() + 128, minlength=256).double()
    assert ((counts - 781.25) ** 2 / 781.25).sum() < 380  # chi-squared of 255 degrees: above this in 1 of 10^6


@pytest.mark.integration
def test_a_second_sum_that_differs_by_one_client_is_refused(three):
    protocol, clients, announcement, values = three
    uploads = uploads_of(protocol, values, announcement, clients)
    first = run(protocol.recover(uploads, words(0), 5), protocol, words(0), clients)
    again = run(protocol.recover(uploads, words(0), 5), protocol, words(0), clients)
    assert all(torch.equal(a, b) for a, b in zip(first, again, strict=True))  # after a crash of the server
    with pytest.raises(NotRecoverable) as error:
        run(protocol.recover(uploads[1:], words(0), 5), protocol, words(0), clients)
    assert "is in another sum" in str(error.value.refusals[0])


def test_a_repeated_upload_of_a_round_is_in_one_sum_only(three):
    protocol, clients, announcement, values = three
    run(protocol.recover(uploads_of(protocol, values, announcement, clients), words(0), 5), protocol, words(0), clients)
    fewer = uploads_of(protocol, {client: values[client] for client in range(4)}, announcement, clients)
    with pytest.raises(NotRecoverable):
        run(protocol.recover(fewer, words(0), 5), protocol, words(0), clients)


@pytest.mark.integration
def test_old_records_are_deleted_only_when_old_uploads_are_refused(three):
    protocol, clients, announcement, values = three
    uploads = uploads_of(protocol, values, announcement, clients)
    run(protocol.recover(uploads, words(0), 5), protocol, words(0), clients)
    later = [replace(each, round=101) for each in clients]
    run(
        protocol.recover(uploads_of(protocol, values, announcement, later, 101), words(0), 5), protocol, words(0), later
    )
    with pytest.raises(NotRecoverable) as error:
        run(protocol.recover(uploads[1:], words(0), 5), protocol, words(0), clients)
    refusals = {str(each) for each in error.value.refusals}
    assert all("more than 100 rounds old" in each or "is in another sum" in each for each in refusals)


def test_a_sum_of_too_few_clients_is_refused(three):
    protocol, clients, announcement, values = three
    uploads = uploads_of(protocol, {1: values[1], 2: values[2]}, announcement, clients)
    with pytest.raises(NotRecoverable) as error:
        run(protocol.recover(uploads, words(0), 5), protocol, words(0), clients)
    assert "sum of 2 clients' updates, and the minimum is 3" in str(error.value.refusals[0])


def test_weights_that_would_single_out_a_client_are_refused(three):
    protocol, clients, announcement, values = three
    uploads = uploads_of(protocol, values, announcement, clients, weights={0: 1 << 16})
    with pytest.raises(NotRecoverable) as error:
        run(protocol.recover(uploads, words(0), 5), protocol, words(0), clients)
    assert "1 .. 8" in str(error.value.refusals[0])


def test_a_client_with_altered_masks_is_named_and_the_others_are_summed(three):
    protocol, clients, announcement, values = three
    uploads = uploads_of(protocol, values, announcement, clients)
    *masked, envelope = uploads[2].message()
    altered = envelope.clone()
    altered[300] ^= 1
    uploads[2] = Upload(2, 0, 1, lambda: (*masked, altered))
    with pytest.raises(InvalidUploads, match="client 2: its masks"):
        run(protocol.recover(uploads, words(0), 5), protocol, words(0), clients)
    del uploads[2], values[2]
    found = run(protocol.recover(uploads, words(0), 5), protocol, words(0), clients)
    assert torch.equal(found[0], plain_sum(values, {})[0])


def lose(clients, *numbers):
    """Return the clients, some of which have lost their vaults."""
    return [replace(each, vault=DictVault()) if each.number in numbers else each for each in clients]


def test_others_stand_in_for_a_holder_that_has_lost_its_key(three):
    protocol, clients, announcement, values = three
    uploads = uploads_of(protocol, {client: values[client] for client in range(4)}, announcement, clients)
    clients = lose(clients, 4)
    renewed = run(protocol.renew(announcement, [4], range(5), 5), protocol, words(0), clients)
    assert (renewed["holders"][0] != announcement["holders"][0]).any(dim=1).tolist() == [False] * 4 + [True]
    uploads += uploads_of(protocol, {4: values[4]}, renewed, clients)  # in the same round
    found = run(protocol.recover(uploads, words(0), 5), protocol, words(0), clients)
    assert torch.equal(found[0], plain_sum(values, {})[0])


def test_lost_holder_records_do_not_allow_a_second_sum(three):
    protocol, clients, announcement, values = three
    uploads = uploads_of(protocol, values, announcement, clients)
    run(protocol.recover(uploads, words(0), 5), protocol, words(0), clients)
    clients = lose(clients, 0, 1, 2, 3, 4)
    run(protocol.renew(announcement, range(5), range(5), 5), protocol, words(0), clients)
    with pytest.raises(InvalidUploads):
        run(protocol.recover(uploads[1:], words(0), 5), protocol, words(0), clients)


def test_a_client_that_is_away_at_the_start_is_no_holder_unless_the_recipe_says_so():
    clients, size = participants(8, minimum=3), 8

    def holders(protocol, present):
        steps = protocol.prepare(0, present, size)
        found = run(steps, protocol, words(0), clients, lambda _, client: client in (1, 3))
        return list(protocol.identities(found[1]))

    assert holders(KeyHolders(), [0, 2, 4, 5, 6, 7]) == [0, 2, 4, 5, 6]
    assert holders(KeyHolders(holders=3), []) == [0, 2, 4]
    with pytest.raises(NotRecoverable, match="no reply from 1"):
        holders(KeyHolders(holders=(0, 1, 2)), [0, 2])


def test_holders_that_are_gone_are_replaced_when_too_few_are_left():
    protocol, clients, size = KeyHolders(), participants(8, minimum=3), 8
    _, announcement = run(protocol.prepare(0, range(size), size), protocol, words(0), clients)

    def holders(announcement, *gone):
        present = [client for client in range(size) if client not in gone]
        lost = run(protocol.renew(announcement, gone, present, size), protocol, words(0), clients)
        return lost, list(protocol.identities(lost))

    assert holders(announcement, 1)[0] is announcement  # 4 of 5 are enough
    renewed, numbers = holders(announcement, 1, 3)
    assert numbers == [0, 5, 2, 6, 4]
    values = {client: words(client) for client in (0, 2, 5, 7)}
    uploads = uploads_of(protocol, values, renewed, clients)
    found = run(protocol.recover(uploads, words(0), size), protocol, words(0), clients)
    assert torch.equal(found[0], plain_sum(values, {})[0])
    listed = KeyHolders(holders=(0, 1, 2, 3, 4))
    with pytest.raises(Refused, match=r"the key holders are clients \(0, 1, 2, 3, 4\), not \(0, 5, 2, 6, 4\)"):
        listed.protect(words(0), renewed, clients[7])


def test_a_client_that_arrives_replaces_a_holder_that_never_returns():
    protocol, clients, size = KeyHolders(), participants(8, minimum=3), 8
    _, announcement = run(protocol.prepare(0, range(size), size), protocol, words(0), clients)

    def renewed(*arriving):
        """Return the holders after 1 and 3 have left, if these clients arrive while the server waits."""
        steps = protocol.renew(announcement, [1, 3], [0, 2, 4], size)
        absent = set(range(size)) - {0, 2, 4, *arriving}
        return list(protocol.identities(run(steps, protocol, words(0), clients, lambda _, client: client in absent)))

    assert renewed(6) == [0, 6, 2, 3, 4]
    assert renewed(3) == [0, 1, 2, 3, 4]
    assert renewed(3, 7) == [0, 7, 2, 3, 4]
    with pytest.raises(NotRecoverable, match="3 of 5 key holders reply, but 4 are needed"):
        renewed()


def test_clients_that_the_server_invents_are_refused():
    keys = [os.urandom(32) for _ in range(5)]
    members = [Signer(key).public for key in keys]
    protocol = KeyHolders()
    clients = [
        replace(each, signer=Signer(key), members=members)
        for each, key in zip(participants(5, minimum=3), keys, strict=True)
    ]
    _, announcement = run(protocol.prepare(0, range(5), 5), protocol, words(0), clients)
    invented = [replace(each, signer=Signer(os.urandom(32))) for each in clients]
    values = {client: words(client) for client in range(5)}
    uploads = uploads_of(protocol, values, announcement, [*clients[:1], *invented[1:]])
    with pytest.raises(InvalidUploads, match="client 4: its public key"):
        run(protocol.recover(uploads, words(0), 5), protocol, words(0), clients)
    _, theirs = run(protocol.prepare(0, range(5), 5), protocol, words(0), invented)
    with pytest.raises(Refused, match=r"`members` in .privacy. does not name"):
        protocol.protect(words(0), theirs, clients[0])


def test_a_client_refuses_other_holders_than_before(three):
    protocol, clients, announcement, _ = three
    protocol.protect(words(0), announcement, clients[0])
    rows = announcement["holders"][0].clone()
    rows[0, 4] ^= 1
    with pytest.raises(Refused, match="the key of holder 0 is not signed"):
        protocol.protect(words(0), {"holders": (rows,)}, clients[0])
    with pytest.raises(Refused, match="names 4 key holders"):
        protocol.protect(words(0), {"holders": (rows[1:],)}, clients[0])


@pytest.mark.parametrize(
    ("protocol", "says"),
    [
        (KeyHolders(holders=4, threshold=2), "more than half of the 4 holders"),
        (KeyHolders(holders=9, threshold=5), "take 126 masks"),
        (KeyHolders(holders=11), "a count of up to 10 clients"),
    ],
)
def test_insecure_protocol_parameters_are_refused(protocol, says):
    with pytest.raises(RecipeError, match=says):
        protocol.check(10, 10, 3)


def test_the_shapes_are_those_that_are_declared(three):
    protocol, clients, announcement, values = three
    message = uploads_of(protocol, {0: values[0]}, announcement, clients)[0].message()
    like = protocol.protected_like(words(0), 5)
    assert [(each.shape, each.dtype) for each in message] == [(each.shape, each.dtype) for each in like]
    assert announcement["holders"][0].shape == protocol.announcement_like(5)["holders"][0].shape
