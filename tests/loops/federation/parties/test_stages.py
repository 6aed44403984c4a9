"""Metrics of all parties' predictions, whose validations take several sums; on a virtual clock."""

from __future__ import annotations

import json
import math
from collections import deque
from pathlib import Path

import pytest

import quorate
from quorate.loops.federation.parties.terms import NUMBERS
from quorate.programs.rounds.messages import Total
from tests.loops.federation.parties.pooled_runs import MASKS, read_warnings, start
from tests.loops.federation.parties.validations import FolderWorld
from tests.loops.parties.predictions import draw_rows, pool_rows, require_pooled_result

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")]
PARTS = [draw_rows(party, rows) for party, rows in enumerate((40, 300, 90, 0))]


@pytest.fixture
def world(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    world = FolderWorld(monkeypatch)
    world.heard = deque()
    return world


def validate(machine, model, epoch):
    return pool_rows(*PARTS[machine.number], loss=1.0 + epoch, maximize="auc")


@pytest.mark.slow
@MASKS
def test_all_parties_and_the_server_get_the_metrics_of_the_joined_rows(world, masks):
    start(world, validate, count=4, masks=masks, epochs=1)
    results = [each for (each,) in world.run()]
    require_pooled_result(results[0], PARTS)
    assert results == [results[0]] * 4
    line = json.loads(Path("run/validations.jsonl").read_text())
    assert (line["values"]["auc"], line["samples"], line["is_best"]) == (results[0]["auc"], 430, True)


@pytest.mark.slow
@MASKS
@pytest.mark.parametrize("stage", [0, 3])
@pytest.mark.parametrize("failing", ["server", "party"])
def test_a_restart_between_two_stages_changes_no_result(world, masks, stage, failing):
    totals = []

    def deliver(arrival):
        header, tensors = arrival.packet
        if isinstance(header, Total) and header.repeats and NUMBERS in tensors:
            totals.append(header)
            if len(totals) == 4 + stage + 1 and failing == "server":  # in the second validation
                world.after(0, lambda: world.crash(1))
            elif len(totals) == 4 + stage + 1:
                world.after(0, first.kill)
                restart(0, 5)
        type(first).deliver(first, arrival)

    (first, *_), restart = start(world, validate, masks=masks, epochs=3)
    first.deliver = deliver
    results = world.run()[-3:]
    assert len(totals) > 4 + stage
    assert results == [results[0]] * 3
    for each in results[0]:
        require_pooled_result(each, PARTS)


@MASKS
def test_parties_with_different_metrics_are_told(world, masks):
    def validate(machine, model, epoch):
        confusion = quorate.ConfusionMatrix([0, 1], [1, 1], classes=3 if machine.number else 2)
        return quorate.pool_metrics(accuracy=confusion, samples=2)["accuracy"]

    start(world, validate, masks=masks, epochs=1)
    results, text = read_warnings(world)
    assert all(math.isnan(each) for (each,) in results)
    assert "the parties pass different metrics" in text


def test_a_nan_at_one_party_leaves_the_other_metrics(world):
    def validate(machine, model, epoch):
        auc = quorate.Auc([0, 1], [0.2, 0.8 if machine.number else math.nan])
        return quorate.pool_metrics(auc=auc, loss=2.0, samples=2)

    start(world, validate, masks=True, epochs=1)
    results, text = read_warnings(world)
    assert all(math.isnan(each["auc"]) and each["loss"] == 2 for (each,) in results)
    assert "predictions have a NaN" in text
