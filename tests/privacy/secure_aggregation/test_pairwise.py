"""Secure aggregation by pairwise masks."""

import os
import random
from collections import defaultdict
from dataclasses import replace
from itertools import cycle, product

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.stats import hypergeom

from quorate.core.errors import RecipeError, RunError
from quorate.core.keys import Signer
from quorate.core.messages import Ragged, describe_message, size_in_bytes
from quorate.privacy.secure_aggregation import InvalidUploads, NotRecoverable, Refused, pairwise
from quorate.privacy.secure_aggregation.pairwise import Pairwise
from tests.privacy.secure_aggregation.protocols import participants, run, uploads_of

STAGES = ("keys", "shares", "received", "upload", "survivors", "sum")


def words(seed, dtype=torch.int32, d=50):
    generator = torch.Generator().manual_seed(seed)
    return tuple(
        torch.randint(-(2**31), 2**31, shape, generator=generator).to(kind)
        for shape, kind in (((d,), dtype), ((2, 3), torch.int32))
    )


def round_with(protocol, clients, values, lost):
    """Return the sum of a round.

    Args:
        lost: the stage at which clients disconnect for the rest of the round.
    """
    size, asked, like = len(clients), [], next(iter(values.values()))

    def gone(kind, client):
        if kind == "shares" and (client, kind) in asked:
            kind = "received"
        asked.append((client, kind))
        return client in lost and STAGES.index(lost[client]) <= STAGES.index(kind)

    round = clients[0].round
    able, announcement = run(protocol.prepare(round, range(size), size), protocol, like, clients, gone)
    masked = {client: values[client] for client in able if lost.get(client) != "upload"}
    uploads = uploads_of(protocol, masked, announcement, clients, round)
    return set(masked), run(protocol.recover(uploads, like, size), protocol, like, clients, gone)


def is_sum(found, values, clients):
    expected = [sum(values[client][part].long() for client in clients) for part in range(len(found))]
    return all(torch.equal(a, b.to(a.dtype)) for a, b in zip(found, expected, strict=True))


@pytest.mark.integration
@settings(max_examples=30, deadline=None, derandomize=True)
@given(
    n=st.integers(2, 10),
    neighbors=st.sampled_from([None, 4, 6]),
    dtype=st.sampled_from([torch.int8, torch.int16, torch.int32]),
    rng=st.randoms(use_true_random=False),
    data=st.data(),
)
def test_the_sum_is_that_of_the_plain_words_with_drop_outs_at_every_stage(n, neighbors, dtype, rng, data):
    protocol = Pairwise(neighbors)
    absent = data.draw(st.integers(0, n - 2))
    holders, threshold = protocol._holders_and_threshold(n - absent)
    order = rng.sample(range(n), n)
    lost = dict.fromkeys(order[:absent], "keys")
    lost |= {client: data.draw(st.sampled_from(STAGES[1:])) for client in order[absent : absent + holders - threshold]}
    values = {client: words(client, dtype) for client in range(n)}
    survivors, found = round_with(protocol, participants(n), values, lost)
    assert survivors == {client for client in range(n) if STAGES.index(lost.get(client, "sum")) > 3}
    assert is_sum(found, values, survivors)


@pytest.mark.integration
@pytest.mark.parametrize("stage", STAGES[1:])
def test_with_fewer_clients_than_the_threshold_there_is_no_sum(stage):
    values = {client: words(client) for client in range(7)}  # 5 of 7 are needed
    assert is_sum(
        round_with(Pairwise(), participants(7), values, {0: stage, 5: stage})[1],
        values,
        {1, 2, 3, 4, 6} | ({0, 5} if stage in ("survivors", "sum") else set()),
    )
    with pytest.raises(NotRecoverable, match=r"(4|0) clients have .* but 5 are needed"):
        round_with(Pairwise(), participants(7), values, {0: stage, 5: stage, 6: stage})


ALL_CASES = os.environ.get("QUORATE_ALL_CASES") == "1"
_PAIR = product if ALL_CASES else lambda stages, lost: zip(stages, cycle(lost))


@pytest.mark.slow
@pytest.mark.parametrize(("stage", "lost"), list(_PAIR(STAGES, [10, 30])))
def test_the_sum_of_many_clients_is_exact_with_10_or_30_percent_lost_at_any_stage(stage, lost):
    count = 100 if ALL_CASES else 40
    values = {client: words(client) for client in range(count)}
    gone = dict.fromkeys(random.Random(lost).sample(range(count), count * lost // 100), stage)
    survivors, found = round_with(Pairwise(), participants(count, minimum=count // 2), values, gone)
    assert is_sum(found, values, survivors)


@pytest.mark.parametrize(("short", "expected"), [("shares", {0, 1, 3, 4, 5, 6}), ("sum", set(range(7)))])
def test_a_client_that_sends_too_few_shares_counts_as_lost(short, expected):
    class Short(Pairwise):
        def reply(self, kind, request, words, own):
            reply = super().reply(kind, request, words, own)
            if own.number == 2 and kind == short:
                return {name: Ragged((message[0][:1],)) for name, message in reply.items()}
            return reply

    values = {client: words(client) for client in range(7)}
    survivors, found = round_with(Short(), participants(7), values, {})
    assert survivors == expected
    assert is_sum(found, values, survivors)


def test_messages_have_the_declared_shapes():
    protocol, like = Pairwise(neighbors=4), words(0)
    seen = set()

    class Checked(Pairwise):
        def reply(self, kind, request, words, own):
            reply = super().reply(kind, request, words, own)
            for found, expected in (
                (request, self.request_like(kind, words, own.clients)),
                (reply, self.reply_like(kind, words, own.clients)),
            ):
                assert found.keys() == expected.keys()
                for name, message in found.items():
                    assert isinstance(message, Ragged) == isinstance(expected[name], Ragged)
                    assert describe_message(message) == describe_message(expected[name])
                    assert size_in_bytes(message) <= size_in_bytes(expected[name])
            seen.add(kind)
            return reply

    clients = participants(9)
    able, announcement = run(protocol.prepare(0, range(9), 9), Checked(4), like, clients)
    uploads = uploads_of(protocol, {client: words(client) for client in able}, announcement, clients)
    assert describe_message(uploads[0].message()) == describe_message(protocol.protected_like(like, 9))
    assert announcement.keys() == protocol.announcement_like(9).keys()
    run(protocol.recover(uploads[1:], like, 9), Checked(4), like, clients)
    assert seen == {"keys", "shares", "survivors", "sum"}


def test_masked_words_are_uniform():
    """Pearson's chi-squared test of the bytes of a client's upload whose update is 0; 255 degrees of freedom."""
    clients = [replace(each, random=random.Random(each.number).randbytes) for each in participants(4)]
    protocol, zeros = Pairwise(), (torch.zeros(100_000, dtype=torch.int32),)
    able, announcement = run(protocol.prepare(0, range(4), 4), protocol, zeros, clients)
    uploads = uploads_of(protocol, dict.fromkeys(able, zeros), announcement, clients)
    for masked in [upload.message()[0] for upload in uploads] + [uploads[0].message()[0] - uploads[1].message()[0]]:
        counts = torch.bincount(masked.view(torch.uint8).long(), minlength=256).double()
        expected = counts.sum() / 256
        assert ((counts - expected) ** 2 / expected).sum() < 330.5  # the 99.9 % quantile


@pytest.mark.parametrize("n", [200, 1000, 10_000, 1_000_000])
def test_by_default_a_tenth_of_all_clients_may_collude_or_be_lost(n):
    holders, threshold = Pairwise()._holders_and_threshold(n)
    assert holders < 250
    colluding = hypergeom(n - 1, n // 10, holders - 1).sf(2 * threshold - holders - 1)
    lost = hypergeom(n, n // 10, holders).sf(holders - threshold)
    assert n * max(colluding, lost) < 2**-40


def test_neighbour_graph_is_symmetric_and_regular():
    protocol, stages = Pairwise(neighbors=6), bytes([1] * 15 + [0] + [1] * 15)
    around = {client: protocol._holders(client, stages, 3) for client in range(31) if client != 15}
    assert {len(set(each)) for each in around.values()} == {7}
    assert all(client in around[other] for client, each in around.items() for other in each)
    assert around != {client: protocol._holders(client, stages, 4) for client in around}


# Refusals.


def prepared(n=5, minimum=3, members=None):
    protocol, clients = Pairwise(), participants(n, minimum, members)
    run(protocol.prepare(0, range(n), n), protocol, words(0), clients)
    return protocol, clients


def requests_of(protocol, clients, kind):
    """Return the requests of the first phase of a kind, before any client has received them."""
    steps, replies = protocol.prepare(0, range(len(clients)), len(clients)), None
    while (phase := steps.send(replies)).kind != kind:
        replies = {
            i: protocol.reply(phase.kind, request, words(0), clients[i]) for i, request in phase.requests.items()
        }
    return phase.requests


def survivors(*stages):
    return {"stages": (torch.tensor(stages, dtype=torch.uint8),)}


def test_fewer_clients_than_the_minimum_are_refused():
    with pytest.raises(NotRecoverable) as caught:
        run(Pairwise().prepare(0, range(3), 5), Pairwise(), words(0), participants(5, minimum=4))
    assert "3 clients take part in round 1, and the minimum is 4" in str(caught.value.refusals[0])
    protocol, clients = prepared(minimum=5)
    with pytest.raises(Refused, match="4 clients take part in round 1, and the minimum is 5"):
        protocol.reply("survivors", survivors(3, 3, 3, 3, 2), words(0), clients[0])


def test_keys_that_are_not_signed_by_the_neighbour_are_refused():
    protocol, clients = Pairwise(), participants(5)
    request = requests_of(protocol, clients, "shares")[0]
    request["keys"][0][3, 40] ^= 1
    with pytest.raises(Refused, match="for client 3, a neighbour in this round's graph, are not signed by it"):
        protocol.reply("shares", request, words(0), clients[0])


def test_keys_of_another_round_are_refused():
    protocol, clients = Pairwise(), participants(5)
    old = requests_of(protocol, clients, "shares")[0]["keys"][0][3].clone()
    later = [replace(each, round=1) for each in clients]
    steps = protocol.prepare(1, range(5), 5)
    phase = next(steps)
    phase = steps.send({i: protocol.reply("keys", each, words(0), later[i]) for i, each in phase.requests.items()})
    phase.requests[0]["keys"][0][3] = old
    with pytest.raises(Refused, match="not signed by it for round 2"):
        protocol.reply("shares", phase.requests[0], words(0), later[0])


def test_a_member_whose_identity_has_changed_is_refused():
    protocol, clients = prepared()
    clients[3] = replace(clients[3], signer=Signer(bytes(32)))
    with pytest.raises(NotRecoverable) as caught:
        run(protocol.prepare(0, range(5), 5), protocol, words(0), clients)
    assert any("client 3 had the public key" in str(each) for each in caught.value.refusals)


def test_another_neighbourhood_than_that_of_the_graph_is_refused():
    protocol, clients = Pairwise(neighbors=2), participants(6)
    requests = requests_of(protocol, clients, "shares")
    other = next(i for i in range(1, 6) if not torch.equal(requests[i]["keys"][0], requests[0]["keys"][0]))
    with pytest.raises(Refused, match="a neighbour in this round's graph, are not signed by it"):
        protocol.reply("shares", requests[0] | {"keys": requests[other]["keys"]}, words(0), clients[0])
    fewer = Ragged((requests[0]["keys"][0][:2],))
    with pytest.raises(Refused, match=r"names 2 clients as holders of client 0's secrets, .* graph has 3"):
        protocol.reply("shares", requests[0] | {"keys": fewer}, words(0), clients[0])


def test_a_second_list_of_survivors_is_refused_even_when_the_round_restarts():
    protocol, clients = prepared()
    first = protocol.reply("survivors", survivors(3, 3, 3, 3, 2), words(0), clients[0])
    again = protocol.reply("survivors", survivors(3, 3, 3, 3, 2), words(0), clients[0])
    assert torch.equal(first["signature"][0], again["signature"][0])
    with pytest.raises(Refused, match="contradicts the one that client 0 has accepted before"):
        protocol.reply("survivors", survivors(3, 3, 3, 3, 3), words(0), clients[0])
    with pytest.raises(Refused, match="client 0 has taken part in round 1: it takes part in the next one"):
        protocol.reply("keys", {}, words(0), clients[0])
    protocol.reply("survivors", survivors(3, 3, 3, 3, 2), words(0), clients[0])


def test_shares_are_revealed_only_if_enough_neighbours_have_signed_the_same_list():
    protocol, clients = prepared()
    lists = [survivors(3, 3, 3, 3, 3)] * 3 + [survivors(3, 3, 2, 3, 3)] * 2
    signed = [protocol.reply("survivors", each, words(0), own) for each, own in zip(lists, clients, strict=True)]
    request = {"signatures": Ragged((torch.stack([each["signature"][0] for each in signed]),))}
    with pytest.raises(
        Refused, match="3 clients in the neighbourhood of client 0 have signed the same list of survivors, but 4 are"
    ):
        protocol.reply("sum", request, words(0), clients[0])


def test_secrets_are_shared_once():
    protocol, clients = Pairwise(), participants(5)
    request = requests_of(protocol, clients, "shares")[0]
    first, again = (protocol.reply("shares", request, words(0), clients[0])["sealed"][0] for _ in range(2))
    assert torch.equal(first, again)  # as after a crash of the client
    other_keys = request | {"keys": Ragged((request["keys"][0].flip(0),))}
    fewer_clients = request | {"stages": (torch.tensor([1, 1, 1, 1, 0], dtype=torch.uint8),)}
    for other in (other_keys, fewer_clients):
        with pytest.raises(Refused, match="client 0 has shared its secrets of round 1: ask for new keys first"):
            protocol.reply("shares", other, words(0), clients[0])


def test_masks_are_used_once():
    protocol, clients = prepared()
    first, again = (protocol.protect(words(0), {}, clients[0]) for _ in range(2))
    assert all(map(torch.equal, first, again))  # as after a crash of the client
    with pytest.raises(Refused, match="client 0 has no unused masks for round 1"):
        protocol.protect(words(1), {}, clients[0])
    with pytest.raises(Refused, match="client 0 has sent no keys for round 2"):
        protocol.protect(words(1), {}, replace(clients[0], round=1))


def test_weights_and_uploads_of_several_rounds_are_refused():
    protocol, clients = prepared()
    values = {client: words(client) for client in range(5)}
    uploads = uploads_of(protocol, values, {}, clients, weights={2: 3})
    with pytest.raises(RunError, match="equal weights; got weight 3 for client 2"):
        next(protocol.recover(uploads, words(0), 5))
    with pytest.raises(RunError, match="for client 1 in round 2"):
        next(protocol.recover([uploads[0], uploads[1]._replace(round=1)], words(0), 5))


def test_a_client_that_has_masked_for_others_is_named():
    protocol, clients = prepared()
    uploads = uploads_of(protocol, {client: words(client) for client in range(5)}, {}, clients)
    uploads[3].message()[-1][0] = 1
    with pytest.raises(InvalidUploads, match="client 3: its masks were made for a different set of clients"):
        next(protocol.recover(uploads, words(0), 5))


@pytest.mark.parametrize(
    ("protocol", "numbers", "message"),
    [
        (Pairwise(), (5, 1, 1), "the sum of one client's updates"),
        (Pairwise(neighbors=3), (9, 9, 3), "`neighbors` must be an even number, at least 2; got 3"),
        (Pairwise(threshold=3), (6, 6, 3), "more than half of the 6 clients .*; got 3\nhint: threshold = 5"),
        (Pairwise(neighbors=4, threshold=6), (9, 9, 3), "at most all: .*; got 6"),
    ],
)
def test_settings_without_protection_are_refused(protocol, numbers, message):
    with pytest.raises(RecipeError, match=message):
        protocol.check(*numbers)


def test_the_threshold_is_more_than_half_even_if_the_server_selects_more_clients_than_the_recipe():
    Pairwise(threshold=3).check(100, 5, 3)
    assert Pairwise(threshold=3)._threshold(bytes([1] * 5 + [0] * 95)) == 3
    assert Pairwise(threshold=3)._threshold(bytes([1] * 100)) == 51


def test_colluding_parties_are_counted():
    assert "fewer than 34 of a client's 99 neighbours" in Pairwise().visibility(100)
    assert "1 of a client's 1 neighbours with the server" in Pairwise().visibility(2)


# A malicious server.


class Attack:
    """A server that restarts, repeats requests, changes lists of survivors and mixes rounds, at random."""

    def __init__(self, seed, monkeypatch):
        self.rng = random.Random(seed)
        self.n = self.rng.choice([3, 4, 5])
        self.protocol, self.like = Pairwise(), (torch.zeros(2, dtype=torch.int32),)
        self.clients = participants(self.n)
        self.sent, self.steps, self.uploads = [], [], defaultdict(dict)
        self.owners = {}  # of each share: the client's seed in that attempt, and which of the two secrets it belongs to
        self.revealed = defaultdict(set)  # by the owner's seed and the client that has revealed them
        self.sums = defaultdict(set)  # clients in the sums that were recovered, by round
        seeds = []

        def split(secret, *given):
            """Note whose shares these are: clients split their seed, then their key."""
            which = "key" if seeds else "seed"
            shares = original(secret, *given)
            self.owners |= dict.fromkeys(shares, (seeds.pop() if seeds else secret, which))
            if which == "seed":
                seeds.append(secret)
            return shares

        original = pairwise.split
        monkeypatch.setattr(pairwise, "split", split)

    def ask(self, kind, request, client, round):
        """Return a client's reply; None if it refuses."""
        self.sent.append((kind, request, client, round))
        try:
            reply = self.protocol.reply(kind, request, self.like, replace(self.clients[client], round=round))
        except Refused:
            return None
        if kind == "sum":
            for row in reply["shares"][0].numpy():
                owner, which = self.owners[row.tobytes()]
                self.revealed[owner, client].add(which)
        return reply

    def changed(self, kind, request):
        """Change a client's stage, so that it counts as lost, or as a survivor."""
        if "stages" not in request:
            return request
        stages = request["stages"][0].clone()
        stages[self.rng.randrange(self.n)] = self.rng.randrange(4)
        return request | {"stages": (stages,)}

    def act(self):
        rng = self.rng
        what = rng.random()
        if what < 0.1 or not self.steps:
            round = rng.randrange(2)
            self.steps.append([self.protocol.prepare(round, range(self.n), self.n), None, round, None])
        elif what < 0.2 and self.sent:
            kind, request, client, round = rng.choice(self.sent)
            request = rng.choice([request, self.changed(kind, request)])
            self.ask(kind, request, rng.choice([client, rng.randrange(self.n)]), rng.choice([round, 1 - round]))
        elif what < 0.25:
            self.steps.pop(rng.randrange(len(self.steps)))
        else:
            self.advance(rng.choice(self.steps[-3:]))

    def advance(self, step):
        steps, replies, round, among = step
        try:
            phase = steps.send(replies)
            step[1] = {}
            for client, request in phase.requests.items():
                if self.rng.random() < 0.95 and (reply := self.ask(phase.kind, request, client, round)):
                    step[1][client] = reply
        except (NotRecoverable, InvalidUploads):
            self.steps.remove(step)
        except StopIteration as end:
            self.steps.remove(step)
            if among:
                self.sums[round].add(among)
            else:
                self.train(round, end.value[0])

    def train(self, round, able):
        for client in able:
            own = replace(self.clients[client], round=round)
            try:
                upload = uploads_of(self.protocol, {client: self.like}, {}, {client: own}, round)
            except Refused:
                continue
            self.uploads[round][client] = upload[0]
        for _ in range(self.rng.randint(1, 3)):
            some = [each for each in self.uploads[round].values() if self.rng.random() < 0.85]
            if some:
                among = frozenset(each.client for each in some)
                self.steps.append([self.protocol.recover(some, self.like, self.n), None, round, among])


@pytest.mark.slow
@pytest.mark.parametrize("schedules", [15, pytest.param(400 if ALL_CASES else 100, marks=pytest.mark.slow)])
def test_no_client_ever_reveals_both_secrets_of_anybody(schedules, monkeypatch):
    seen, sums = set(), 0
    for seed in range(schedules):
        with monkeypatch.context() as patch:
            attack = Attack(seed, patch)
            for _ in range(60):
                attack.act()
        for which in attack.revealed.values():
            assert len(which) == 1
            seen |= which
        for among in attack.sums.values():
            assert len(among) == 1, "two sums of one round"
            sums += 1
    assert seen == {"seed", "key"}
    assert sums > schedules // 4
