"""Sums are compared with `math.fsum` of the sites' parts."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest
import torch

from quorate.core.errors import RunError
from quorate.federated import NoClientsLeft, Request
from quorate.federated.client import ClientTask
from quorate.federated.statistics.messages import Format
from quorate.federated.statistics.rounds import StatisticsUnavailable
from tests.federated.statistics.world import Parts, World, part_of


def exact(sites, factor=1.0):
    return [math.fsum(each) for each in zip(*(part_of(site, factor) for site in sites), strict=True)]


def total(answers):
    return answers.total["parts"].tolist()


@pytest.mark.parametrize("masked", [False, True])
def test_sums_are_exact_at_all_scales(masked):
    (first, second), rounds = World(masked=masked).study(1.0, -math.pi)
    assert (total(first), total(second)) == (exact(range(4)), exact(range(4), -math.pi))
    assert {site: own["rows"].tolist() for site, own in first.by_site.items()} == {site: [15.0] for site in range(4)}
    assert (rounds.sites, rounds.notes) == ([0, 1, 2, 3], [])


@pytest.mark.integration
def test_sites_that_are_not_all_neighbors_have_the_same_sum():
    (answers,), _ = World(20).study(1.0)
    assert total(answers) == exact(range(20))


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["keys", "shares", "parts", "survivors", "sum"])
def test_a_query_is_repeated_with_all_sites_if_one_drops_out(kind):
    world = World()
    world.drop(2, kind)
    (answers,), _ = world.study(1.0)
    assert total(answers) == exact(range(4))


@pytest.mark.integration
def test_a_study_stops_without_a_site_and_continues_with_the_stored_answers():
    world = World()
    world.study(1.0)
    world.drop(3, "parts", leaves=True)
    world.kinds.clear()
    with pytest.raises(NoClientsLeft, match=r"waited 60 seconds.*client 3: it was disconnected") as error:
        world.study(1.0, 2.0)
    assert "quorate resume" in error.value.hint
    assert "survivors" not in world.kinds  # nothing of the others' sum is revealed
    world.away.clear()
    world.kinds.clear()
    (first, second), _ = world.study(1.0, 2.0)
    assert (total(first), total(second), world.kinds.count("parts")) == (exact(range(4)), exact(range(4), 2.0), 1)


@pytest.mark.integration
def test_sites_refuse_a_server_that_asks_again_without_one_of_them():
    world = World()
    world.study(1.0)
    world._notes = {"study round": world.noted("study round")}
    world.away = {3}
    with pytest.raises(StatisticsUnavailable, match="the difference of two sums would reveal"):
        world.study(1.0, least=3)
    assert world.kinds.count("sum") == 4  # the requests of the first sum only


@pytest.mark.integration
def test_a_server_from_a_backup_finds_round_numbers_that_sites_have_not_used():
    world = World()
    world.study(1.0, 2.0, 3.0)
    world._notes.clear()
    assert total(world.study(1.0)[0][0]) == exact(range(4))


def test_an_optional_study_leaves_out_who_is_absent_or_without_rows():
    world = World(5, statistic=Parts(empty=(1,)))
    world.away = {4}
    (answers,), rounds = world.study(1.0, optional=True)
    assert (total(answers), list(answers.by_site)) == (exact([0, 2, 3]), [0, 2, 3])
    assert [note.removeprefix("the statistics leave out client ") for note in rounds.notes] == [
        "4: not connected",
        "1: it has no rows for them",
    ]


def test_too_few_sites_for_a_secure_sum_send_only_their_own_numbers():
    world = World()
    world.away = {0, 1}
    (answers,), rounds = world.study(1.0, optional=True)
    assert np.isnan(total(answers)).all()
    assert (list(answers.by_site), rounds.has_sums, world.kinds) == ([2, 3], False, ["parts"])
    assert "a secure sum needs 3 sites" in rounds.notes[-1]


def test_an_optional_study_gives_up_with_a_note_if_a_site_leaves_later():
    world = World()
    world.study(1.0, optional=True)
    world.away = {1}
    found, rounds = world.study(1.0, 2.0, optional=True)
    assert found is None
    assert "client 1: it is not connected" in rounds.notes[-1]


def test_nothing_is_asked_or_answered_with_differential_privacy():
    world = World(masked=False, clip_norm=1.0, noise_multiplier=1.0)
    found, rounds = world.study(1.0, optional=True)
    assert (found, world.kinds) == (None, [])
    assert "statistics have no noise" in rounds.notes[0]
    kind = Format(world.statistic, world.clients.statistics.sums).kind
    request = Request(0, {"arguments": (torch.ones(1).double(),)}, {"sites": 4.0}, kind)
    assert world.clients(ClientTask(0, {}, request, torch.arange(9)))[1].messages == {}


@pytest.mark.parametrize(
    ("factors", "text"),
    [
        (
            (1e20,),
            r"client 0: it failed: a sum over this site's rows is 3.33333e\+34, and statistics are encoded up to",
        ),
        ((math.inf,), "the arguments of a query for `parts` are not all finite"),
        (([1.0, 2.0],), "the arguments of `parts` have the shapes"),
        ((1.0, 2.0, 3.0, 4.0), "more than the 3 queries"),
    ],
)
def test_invalid_queries_and_sums_end_the_study(factors, text):
    with pytest.raises(RunError, match=text):
        World(masked=False).study(*factors)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda messages: {}, "client 1: its reply is incomplete"),
        (lambda messages: {**messages, "own": (torch.tensor([math.inf]).double(),)}, "client 1: its own numbers are"),
        (lambda messages: {**messages, "summed": (messages["summed"][0] + 1,)}, "corrupts the sum"),
    ],
)
def test_invalid_replies_are_not_used(change, text):
    world = World(masked=False)
    world.tamper = lambda reply: replace(reply, messages=change(reply.messages)) if reply.client == 1 else reply
    with pytest.raises(StatisticsUnavailable, match=text):
        world.study(1.0)


@pytest.mark.parametrize("kind", ["train", "alone", "sum", "query:other:0", "masks:verdicts"])
def test_a_client_of_a_program_without_training_refuses_what_its_recipe_lacks(kind):
    clients = replace(World().clients, program={})
    vars(clients)["statistics"] = World().clients.statistics
    with pytest.raises(RunError, match=r"the server (sends|asks)|use one recipe"):
        clients(ClientTask(0, {}, Request(0, {}, {}, kind), torch.arange(9)))


def test_the_masks_stay_on_a_sum_that_one_sites_answer_voids():
    class Voided(Parts):
        def compute(self, site, arguments):
            return super().compute(site, arguments)._replace(own={"rows": np.array([site.number])})

        def _voids_sum(self, own):
            return own["rows"][0] == 2

    world = World(statistic=Voided())
    (answers,), _ = world.study(1.0)
    assert np.isnan(total(answers)).all()
    assert world.kinds[-1] == "parts"
