"""`pool_metrics` of parties with `privacy`, on a virtual clock."""

from __future__ import annotations

import json
import math
from collections import defaultdict, deque
from pathlib import Path

import pytest
import torch
from sklearn.metrics import roc_auc_score

import quorate
from quorate.core.errors import QuorateWarning
from quorate.loops.federation.parties import noisy_validations, pooling
from quorate.loops.parties.noisy_counts import _SCORE_EDGES
from quorate.loops.privacy.payments import Payments
from quorate.programs.rounds.messages import Term, Total
from tests.loops.federation.parties.validations import FolderWorld
from tests.loops.privacy.runs import make_rows, start, train

HELD_OUT = [make_rows(party + 3, rows) for party, rows in enumerate((0, 900, 2100))]
SETTINGS = {"privacy": {"epsilon": 3}, "epochs": 2}


@pytest.fixture
def world(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    world = FolderWorld(monkeypatch)
    world.heard = deque()
    return world


@pytest.fixture
def paid(world, monkeypatch):
    """The noise multipliers for which each party has paid."""
    paid = defaultdict(list)
    pay = Payments.pay_validation

    def note(payments):
        paid[world.current.number].append(pay(payments))
        return paid[world.current.number][-1]

    monkeypatch.setattr(Payments, "pay_validation", note)
    return paid


def validate(run):
    x, y = HELD_OUT[run.machine.number]
    with torch.no_grad():
        risks = run.model(x).softmax(1)[:, 1]
    result = quorate.pool_metrics(auc=quorate.Auc(y, risks), error=(risks > 0.5) != y, samples=len(y), minimize="error")
    run.results = [*getattr(run, "results", ()), result]


def list_counts(world):
    """Return the party and the term of each validation's counts that the server has got."""
    terms = [(party, each.header) for party, each in world.heard if isinstance(each.header, Term)]
    return [(party, term) for party, term in terms if term.topic == "tally" and term.numbers]


@pytest.mark.integration
def test_a_validation_is_paid_for_and_has_the_noise_of_its_price(world, paid, monkeypatch):
    opened = []
    drawn = []
    read_counts = pooling.read_counts
    draw_noise = noisy_validations.draw_noise
    monkeypatch.setattr(pooling, "read_counts", lambda *given: opened.append(read_counts(*given)) or opened[-1])
    monkeypatch.setattr(noisy_validations, "draw_noise", lambda *given: drawn.append(given) or draw_noise(*given))
    machines = start(world, after_epoch=validate, **SETTINGS)
    runs = world.run()

    assert runs[0].results == runs[1].results == runs[2].results
    assert [len(paid[party]) for party in range(3)] == [2, 2, 2]
    multiplier = paid[0][0]
    # Two metrics have the sensitivity sqrt(2), and two of the three parties keep their noise secret.
    assert [deviation for _, deviation in drawn] == pytest.approx([multiplier] * 6)
    assert {(term.noise.fewest, term.names) for _, term in list_counts(world)} == {(3, ())}
    unused = torch.cat([each[2:12] for each in opened])  # the bins of negative scores
    assert 0.4 < unused.square().mean().sqrt() / (multiplier * math.sqrt(3)) < 1.9

    x, y = map(torch.cat, zip(*HELD_OUT, strict=True))
    risks = runs[0].model(x).detach().softmax(1)[:, 1]
    line = json.loads(Path("run/validations.jsonl").read_text().splitlines()[-1])
    assert line["values"] == runs[0].results[-1]
    binned = torch.bucketize(risks.contiguous(), torch.tensor(_SCORE_EDGES), right=True)
    assert abs(line["values"]["auc"] - roc_auc_score(y, binned)) < 8 * line["noise"]["auc"] + 0.01
    assert abs(line["values"]["error"] - float(((risks > 0.5) != y).float().mean())) < 8 * line["noise"]["error"] + 1e-3
    assert any(f"± {line['noise']['auc']:.2g}" in each for each in machines[0].lines)
    assert Path("run/best.safetensors").exists()


@pytest.mark.slow
def test_nothing_is_paid_or_sent_for_a_validation_that_has_no_result(world, paid):
    def validate_often(run):
        quorate.pool_metrics(accuracy=quorate.ConfusionMatrix([], [], classes=2 + run.machine.number), samples=0)
        for _ in range(4):
            validate(run)

    start(world, after_epoch=validate_often, **SETTINGS | {"epochs": 1})
    with pytest.warns(QuorateWarning) as caught:
        runs = world.run()
    assert [math.isnan(each["error"]) for each in runs[0].results] == [False, False, True, True]
    assert len(list_counts(world)) == sum(map(len, paid.values())) == 6
    assert any("no epsilon for this validation" in str(each.message) for each in caught)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
@pytest.mark.parametrize("failing", ["server", "party"])
def test_counts_are_never_sent_again_without_a_new_payment(world, paid, failing):
    crashes = []

    def deliver(arrival):
        header = arrival.packet.header
        type(first).deliver(first, arrival)
        if not isinstance(header, Total) or len(paid[0]) > 1:
            return
        if failing == "server" and header.wants_counts and not crashes:
            crashes.append(world.now)
            world.after(first.latency / 2, lambda: world.crash(1))
        if failing == "party" and header.means:
            world.after(0.05, first.kill)
            world.start(train, 0, at=world.now + 2, after_epoch=validate, **SETTINGS)

    first, *_ = start(world, after_epoch=validate, **SETTINGS)
    first.deliver = deliver
    *_, other, last = world.run()
    assert last.results == other.results
    assert not any(math.isnan(each["error"]) for each in last.results)
    sent = [party for party, _ in list_counts(world)]
    assert all(sent.count(party) <= len(paid[party]) for party in range(3))
    assert len(paid[0]) == (3 if failing == "server" else 2)
