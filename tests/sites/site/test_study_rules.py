"""Which statistics leave a site, when a server asks for whatever it likes."""

from __future__ import annotations

import asyncio

import pytest
import torch

from quorate.engines.grpc.client_runtime import compute_reply
from quorate.engines.grpc.client_storage import ClientStore
from quorate.federated import Request
from quorate.federated import client as federated_client
from quorate.federated.statistics.messages import Format, Reason, Sums
from quorate.network.serialization import deserialize, map_tensor
from quorate.runs.federation import client as client_module
from quorate.sites.disclosure.study_rules import PeopleBound
from quorate.sites.home.site import now
from quorate.sites.officer import report
from quorate.sites.site import work
from quorate.statistics.disclosure.answers.cohort_rows import CohortView
from quorate.statistics.disclosure.answers.gate import attach_support
from quorate.statistics.disclosure.answers.support import Support
from tests.federated.statistics.world import Parts
from tests.sites.site.ward_site import CENTRAL, FEATURES, make_rules, write_table

pytestmark = pytest.mark.integration


class CheckedParts(Parts):
    support = ()

    def compute(self, site, arguments):
        return attach_support(super().compute(site, arguments), CohortView, lambda: Support(self.support))


@pytest.fixture
def query(ward, monkeypatch):
    """Return a function that sends a site queries for `Parts`, and returns the reason for each that it withholds."""

    def query(id, factors, sites=3.0, statistic=None, **rules):
        statistic, replies = statistic or CheckedParts(), []
        monkeypatch.setattr(federated_client, "build_statistics", lambda *arguments: [statistic])

        class Connection:
            def __init__(self, identity, runtime, home, settings, log):
                self.runtime, self.store = runtime, ClientStore(home / ("a" * 32))

            async def run(self, give_up):
                for round, factor in enumerate(factors):
                    tensors = {"arguments": (torch.tensor([factor], dtype=torch.float64),)}
                    request = Request(round, tensors, {"sites": sites}, Format(statistic, Sums(3)).kind)
                    replies.append(compute_reply(self.runtime, self.store, "1" * 32, request, 1 << 20))
                return {}

        monkeypatch.setattr(client_module, "FederationClient", Connection)
        ward.site.save(ward.site.load(id).model_copy(update={"started": now()}))
        asyncio.run(work.take_part(ward.place, id, make_rules(**{"site_sums": True} | rules)))
        assert all(bool(each.tensors) != ("withheld" in each.numbers) for each in replies)
        return [each.numbers.get("withheld") for each in replies]

    query.ward = ward
    return query


def test_different_queries_are_counted_across_restarts_and_described(query):
    site, id = query.ward.site, query.ward.offer()
    assert query(id, [1.0, 2.0]) == [None, None]
    assert query(id, [3.0, 4.0, 1.0]) == [None, Reason.MAX_QUERIES, None]
    content = "known parts (the server reads this site's own sums and figures about this site alone)"
    first = site.sent_messages()[0]
    assert (first["kind"], first["content"], first["protection"]) == ("statistics", content, [])
    assert first["people"] == site.load(id).rows
    page, listed = report.write(site.home, id, to=site.home / "report.html")
    assert "Statistics: known parts" in page.read_text()
    assert "The server could read this site" in page.read_text()
    assert content in listed.read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("privacy", "settings", "reason"),
    [
        ("", {"site_sums": False}, Reason.SITE_SUMS),
        ("", {"site_sums": False, "sites": 0.0}, None),
        ("", {"sites": 2.0}, Reason.MIN_SITES),
        (CENTRAL, {"epsilon_total": 9.0}, Reason.EPSILON),
        (CENTRAL, {}, Reason.NOISE),
    ],
)
def test_the_rules_withhold_an_answer(query, privacy, settings, reason):
    assert query(query.ward.offer(privacy), [1.0], **settings) == [reason]


class OfTwoPeople(CheckedParts):
    support = (0, 2, 100)


@pytest.mark.parametrize(("statistic", "reason"), [(Parts(), Reason.UNCHECKED), (OfTwoPeople(), Reason.MIN_CELL)])
def test_an_answer_leaves_only_if_its_entries_are_known_to_rest_on_enough_people(query, statistic, reason):
    assert query(query.ward.offer(), [1.0], statistic=statistic) == [reason]


class OfTestRows(Parts):
    def compute(self, site, arguments):
        answer = super().compute(site, arguments)._replace(people=site.test.count_people())
        return attach_support(answer, CohortView, Support)


@pytest.mark.parametrize(("person", "reason"), [("", None), ("patient", Reason.MIN_PEOPLE)])
def test_people_are_told_apart_by_the_rules_if_the_recipe_counts_rows(query, person, reason):
    write_table(query.ward.place.data, per_person=10)
    offer = query.ward.offer(task=f"independent_rows = true{FEATURES}")
    assert query(offer, [1.0], statistic=OfTestRows(), person=person) == [reason]


def test_a_site_whose_rows_have_changed_answers_no_further_query(query):
    id = query.ward.offer()
    query(id, [1.0])
    write_table(query.ward.place.data, rows=201)
    assert query(id, [1.0], similar_studies="allow") == []
    assert "rows have changed" in query.ward.site.load(id).why


def test_people_bound_assumes_those_with_the_most_groups():
    bound = PeopleBound((2, 7, 10, 11, 12))  # 2 rows without a person; people with 5, 3, 1 and 1
    assert [bound.count_people(groups) for groups in (0, 2, 3, 7, 8, 12)] == [0, 0, 1, 1, 2, 4]
    assert [bound.count_groups(people) for people in (1, 2, 4, 5)] == [3, 8, 12, 13]


REGRESSION = (
    'workers = 3\n[task]\nname = "table"\nfile = "ward.csv"\ntarget = "sick"\n{}\n[program]\nname = "regression"\n{}'
)
MASKED = "[privacy]\nsecure_aggregation = true"


@pytest.mark.parametrize(
    ("recipe", "rules", "why"),
    [
        (MASKED, {}, ""),
        (f"site_effects = true\n{MASKED}", {}, "with `site_effects`, the server could find this site's own sums"),
        (f"[study]\nleave_one_site_out = true\n{MASKED}", {}, "that needs the rule `site_sums = true`"),
        ("", {}, "with statistics that have no secure aggregation"),
        ("cohort = 2", {"site_sums": True}, "`min_sites = 3`, and the recipe has `cohort = 2`"),
        (f"site_effects = true\n{MASKED}", {"site_sums": True}, "fewer than 3 complete rows for each term"),
        (MASKED, {"epsilon_total": 8.0}, "the recipe has no noise"),
    ],
)
def test_a_regression_is_refused_when_it_is_offered(query, recipe, rules, why):
    ward = query.ward
    write_table(ward.place.data, rows=11)
    id, town = ward.offer(), '{name = "town", kind = "category", categories = ["A", "City", "Tinyville"]},\n'
    features = FEATURES.replace("l2 = 0.01", "").replace("features = [\n", f"features = [\n{town}")
    ward.site.recipe(id).write_text(REGRESSION.format(features, recipe))
    training = ward.decide(id, **rules)
    assert (training.state, why in training.why) == ("refused" if why else "accepted", True), training.why


@pytest.mark.parametrize("site_sums", [False, True])
def test_unmasked_histograms_for_early_stopping_need_the_rule_for_own_sums(query, site_sums):
    ward = query.ward
    (reply,) = ward.take_part(ward.offer('[early_stopping]\nmetric = "auc"'), [("train", 0, {})], site_sums=site_sums)
    sums = deserialize(reply.tensors, map_tensor(ward.place.home / ("a" * 32) / "reply", reply.bytes))["sums"][0]
    assert bool(sums.any()) == site_sums
