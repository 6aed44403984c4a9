from __future__ import annotations

import json
import math

import pytest

from quorate.core.cluster import Cluster
from quorate.core.settings import ComparisonSettings
from quorate.engines.federated_simulator.simulator import FederationSimulator
from quorate.federated import ClientFailure, InMemoryReply
from quorate.federated.client import Client
from quorate.federated.round_log import RoundLog
from quorate.federated.validation.comparison import Comparison
from quorate.federated.validation.remote_evaluation import POOLED, compare
from quorate.runs.federation.own_results import keep_metric
from tests.federated.homes import clients, training
from tests.federated.validation.round_logs import nothing, write_rounds


class Scripted:
    """A server whose clients reply as a function says."""

    def __init__(self, replies, present=range(4), kept=()):
        self.size, self.clock = 4, 0.0
        self.replies, self.here, self.kept = replies, list(present), list(kept)
        self.asked_for, self.refused, self.released, self.accepts, self.queue = [], [], [], [], []

    def now(self):
        return self.clock

    def present(self):
        return self.here

    def facts(self, client):
        return {"samples": 15.0}

    def ask(self, asked, request):
        self.asked_for.append((request.kind, list(asked)))
        self.queue = [answer for client in asked if (answer := self.replies(client, request)) is not None]

    async def reply(self, until=math.inf):
        if self.queue:
            return self.queue.pop(0)
        self.clock = until
        return None

    def accept(self, reply):
        self.accepts.append((reply.client, reply.kind))

    def refuse(self, reply, why, malicious=False):
        self.refused.append((reply.client, malicious))

    def release(self, asked, round):
        self.released += asked

    def accepted(self):
        return self.kept


def measured(client, request, value=0.5):
    return InMemoryReply(client, request.round, {}, {"value": value + client / 10}, request.kind)


def run(coroutine):
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("it waits")


def asked(server, where, **settings):
    made = training()
    write_rounds(where, 3)
    return run(compare(server, clients(made), made.initial(), ComparisonSettings(**settings), where))


def test_clients_receive_both_requests_and_none_for_data(tmp_path):
    server = Scripted(measured)
    found = asked(server, tmp_path, clients=2)
    assert [(kind, len(who)) for kind, who in server.asked_for] == [("evaluate", 4), ("alone", 2)]
    assert found["federated"]["mean"] == pytest.approx(0.65)
    assert found["alone"]["clients"] == 2
    assert (found["pooled"], found["notes"]) == (None, [POOLED])
    held = json.loads((tmp_path / "clients.json").read_text())
    assert held["federated"] == [pytest.approx(0.5 + i / 10) for i in range(4)]
    assert held["took_part"] == [3] * 4


def test_the_server_waits_no_longer_than_its_patience(tmp_path):
    server = Scripted(lambda client, request: measured(client, request) if client == 1 else None, present=[0, 1])
    found = asked(server, tmp_path, pooled=False, local_only=False, patience=30.0)
    assert server.clock == 30.0
    assert found["federated"]["clients"] == 1
    assert server.released == [0]
    assert found["notes"] == [
        "evaluate: client 0: it did not reply in time",
        "evaluate: 2 of 4 clients were not connected",
    ]


def test_measures_that_are_not_finite_are_rejected(tmp_path):
    def replies(client, request):
        odd = [math.nan, math.inf, 0.25, 0.75][client]
        return ClientFailure(3, request.round, "it crashed") if client == 3 else measured(client, request, odd)

    server = Scripted(replies)
    found = asked(server, tmp_path, pooled=False, local_only=False)
    assert server.refused == [(0, True), (1, True)]
    assert found["federated"]["clients"] == 1
    assert "evaluate: client 3: it crashed" in found["notes"]


def test_problems_are_reported_although_clients_keep_their_metrics(tmp_path, monkeypatch):
    monkeypatch.setattr(Client, "keeps_results", True)
    measures = [{"value": 0.5, "rises": 1.0}, {"value": 2.3, "rises": 0.0}, {"value": math.nan}, {}]

    def replies(client, request):
        reply = InMemoryReply(client, request.round, {}, measures[client], request.kind)
        kept = keep_metric(reply, clients(training()), lambda line: None)
        assert "value" not in kept.numbers
        return kept

    found = asked(Scripted(replies), tmp_path, local_only=False)
    assert found["notes"] == [
        "evaluate: client 1: it has measured its loss, not its accuracy: compare its targets",
        "evaluate: client 2: its measure is not finite",
        "evaluate: client 3: it has no test data",
    ]
    assert not (tmp_path / "clients.json").exists()


def test_wrong_kind_or_range_of_client_metric_is_left_out_with_a_note(tmp_path):
    def replies(client, request):
        more = [{}, {"rises": 1.0}, {"rises": 0.0}, {}][client]
        return InMemoryReply(client, request.round, {}, {"value": -11.2 if client == 3 else 0.5} | more, request.kind)

    found = asked(Scripted(replies), tmp_path, pooled=False, local_only=False)
    assert (found["federated"]["clients"], found["federated"]["mean"]) == (2, 0.5)
    assert found["notes"] == [
        "evaluate: client 2: it has measured its loss, not its accuracy: compare its targets",
        "evaluate: client 3: its accuracy is -11.2, which is impossible",
    ]


def test_clients_whose_replies_were_never_used_are_left_out(tmp_path):
    record = RoundLog(tmp_path)
    record.record_request([0, 1, 2], 10)
    record.record_accepted(0)
    record.record_accepted(2)
    record.finish_round(1, 1.0)
    server, made = Scripted(measured), training()
    found = run(compare(server, clients(made), made.initial(), ComparisonSettings(), tmp_path))
    assert server.asked_for == [("evaluate", [0, 2, 3]), ("alone", [0, 2, 3])]
    assert "without clients whose replies were never accepted: 1" in found["notes"]


def test_late_replies_to_the_training_are_rejected(tmp_path):
    def replies(client, request):
        return InMemoryReply(client, 2, {}, {"value": 1.0}) if client == 0 else measured(client, request)

    server = Scripted(replies)
    found = asked(server, tmp_path, pooled=False, local_only=False)
    assert server.refused == [(0, False)]
    assert found["federated"]["clients"] == 3


def test_replies_accepted_before_a_crash_are_not_requested_again(tmp_path):
    kept = [InMemoryReply(2, 3, {}, {"value": 0.125}, "evaluate"), InMemoryReply(1, 3, {}, {"value": 1.0}, "alone")]
    server = Scripted(measured, kept=kept)
    asked(server, tmp_path, pooled=False)
    assert server.asked_for == [("evaluate", [0, 1, 3]), ("alone", [0, 2, 3])]
    assert json.loads((tmp_path / "clients.json").read_text())["federated"][2] == 0.125


def test_real_and_simulated_clients_have_the_same_comparison(tmp_path):
    made = training()
    write_rounds(tmp_path, 3)
    home, settings = clients(made), ComparisonSettings(pooled=False)
    simulator = FederationSimulator(home, made.shards, Cluster())
    by_asking = simulator.run(lambda server: compare(server, home, made.initial(), settings, tmp_path))
    simulated = Comparison(home, made.shards, settings).run(made.initial(), nothing, tmp_path)
    assert {**by_asking, "tested_on": ""} == {**simulated, "tested_on": ""}


def test_the_notes_give_the_largest_error_of_the_sites_accuracies(tmp_path):
    def reply(client, request):
        return InMemoryReply(
            client, request.round, {}, {"value": 0.5, "within": (0.02, 0.08, 0.03, 0.05)[client]}, request.kind
        )

    assert any(each.endswith("accuracies within 0.08") for each in asked(Scripted(reply), tmp_path)["notes"])
