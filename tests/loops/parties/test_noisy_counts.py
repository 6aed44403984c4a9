"""The counts that a party with `privacy` sends of its held-out rows, and the metrics of their noisy sum."""

from __future__ import annotations

import json
import math
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from sklearn.metrics import accuracy_score, log_loss, roc_auc_score
from torch.nn import functional

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.federation.parties import noisy_validations
from quorate.loops.federation.setup import Settings
from quorate.loops.parties import noisy_counts
from quorate.loops.parties.metrics import pool_within
from quorate.loops.parties.party import OwnData, Party
from quorate.loops.parties.sums import Pooled
from tests.loops.parties.predictions import compute_c_index, draw_rows

BOUNDS = {"loss": (0, 8), "c_index": (0, 1.5)}
MULTIPLIER = 2.0


def make_noise(has_people=False):
    privacy = quorate.DifferentialPrivacy(1, 1e-5, people=[0] if has_people else None)
    noise = noisy_validations.ValidationNoise(Settings.from_arguments("auto", None, {"samples": 1, "privacy": privacy}))
    noise.payments = SimpleNamespace(pay_validation=lambda: MULTIPLIER)
    return noise


def call(values, noise=None, **arguments):
    """Return what `pool_metrics` hands to the transport, its result, and its warnings."""
    sent = []
    warnings = []
    sums = SimpleNamespace(pool=lambda own: sent.append(own) or Pooled(problem="there is no server"))
    party = Party(OwnData(1, True), sums, None, warnings.append, lambda _: None)
    party.weigh_held_out = (noise or make_noise()).weigh_rows
    with pool_within(party, bool):
        result = quorate.pool_metrics(values, **arguments)
    return SimpleNamespace(own=sent[0] if sent else None, result=result, warned=" ".join(warnings))


def count(labels, probabilities, times, events, scores=None, **arguments):
    scores = probabilities if scores is None else scores
    metrics = {
        "loss": functional.binary_cross_entropy(probabilities.nan_to_num(), labels.float(), reduction="none"),
        "is_right": labels == (probabilities > 0.5),
        "auc": quorate.Auc(labels, scores),
        "c_index": quorate.CIndex(times, events, scores),
        "accuracy": quorate.ConfusionMatrix(labels, probabilities > 0.5, classes=2),
        "calibration": quorate.Calibration(labels, probabilities, bins=4),
    }
    metrics["loss"] = metrics["loss"].where(scores.isfinite(), scores)
    return call(metrics, samples=len(labels), bounds=BOUNDS, **arguments).own.noisy


@pytest.mark.promise
@pytest.mark.parametrize("has_people", [False, True])
def test_a_row_or_a_person_moves_the_sent_words_by_at_most_the_noise_over_its_multiplier(has_people, monkeypatch):
    monkeypatch.setattr(noisy_validations, "draw_noise", lambda entries, _: np.zeros(entries))
    monkeypatch.setattr(noisy_validations, "_WORDS", 1e6)  # a real party rounds only what has noise
    noise = make_noise(has_people)
    labels, probabilities, times, events = draw_rows(1, 18)
    scores = 30 * probabilities.logit()
    scores[:5] = torch.tensor([math.nan, math.inf, -math.inf, 1e38, 0.0])
    probabilities[:3] = torch.tensor([math.nan, 0.0, 1.0])
    times[3:5] = torch.tensor([math.inf, -5.0])
    people = torch.tensor([0, 1, 2, 3, 4] + [5] * 10 + [6] * 3) if has_people else torch.arange(18)

    def send(kept):
        columns = (each[kept] for each in (labels, probabilities, times, events, scores))
        words, deviation = noise.release(count(*columns, noise=noise, people=people[kept] if has_people else None))
        return words.double() * deviation / 1e6, deviation

    whole, deviation = send(people >= 0)
    sensitivity = deviation * math.sqrt(2) / MULTIPLIER  # two of the three parties keep their noise secret
    moves = [float((whole - send(people != each)[0]).norm()) for each in people.unique()]
    assert 0.9 * sensitivity < max(moves) <= sensitivity + 1e-4


@pytest.mark.parametrize("to_scores", [torch.clone, torch.logit], ids=["probabilities", "logits"])
def test_the_metrics_are_those_of_scikit_learn_within_their_stated_noise(to_scores):
    labels, probabilities, times, events = draw_rows(1, 3000)
    counts = count(labels, probabilities, times, events, to_scores(probabilities))
    bins = torch.bucketize(probabilities, torch.tensor([0.25, 0.5, 0.75]))
    expected = {
        "loss": log_loss(labels, probabilities),
        "is_right": accuracy_score(labels, probabilities > 0.5),
        "accuracy": accuracy_score(labels, probabilities > 0.5),
        "auc": roc_auc_score(labels, probabilities),
        "c_index": compute_c_index(times, events, probabilities),
        "calibration": sum(float((labels - probabilities)[bins == each].sum().abs()) for each in range(4)) / 3000,
    }
    rows, exact = noisy_counts.compute_metrics(counts.forms, counts.values, 1e-9, 3)
    assert rows == 3000
    for name, value in expected.items():
        assert exact[name].value == pytest.approx(value, abs=0.03 if name in ("auc", "c_index") else 1e-4), name

    draws = torch.Generator().manual_seed(1)
    errors = {name: [] for name in expected}
    for noise in 15 * torch.randn(6, len(counts.values), generator=draws):
        for name, mean in noisy_counts.compute_metrics(counts.forms, counts.values + noise, 15, 3)[1].items():
            assert min(mean.details, default=0) >= 0
            errors[name].append((mean.value - exact[name].value) / mean.noise)
    for name, each in errors.items():
        assert 0.3 < torch.tensor(each).square().mean().sqrt() < 2, name


def test_scores_that_share_a_bin_and_counts_that_drown_have_no_metric():
    labels, probabilities, *_ = draw_rows(1, 500)
    counts = call({"auc": quorate.Auc(labels, 100 + probabilities), "loss": labels == 1}, samples=500).own.noisy
    for deviation, has_values in ((1.0, [True, False]), (500.0, [False, False])):
        _, metrics = noisy_counts.compute_metrics(counts.forms, counts.values, deviation, 3)
        assert [metrics[each].value is not None for each in ("loss", "auc")] == has_values


def test_a_metric_without_bounds_stays_at_its_party():
    values = {"loss": 0.25, "errors": [1.0, 3.0], "c_index": quorate.CIndex([1, 2], [1, 1], [2, 1])}
    alone = call(values, samples=2)
    assert alone.own is None
    assert json.dumps(alone.result) == '{"c_index": NaN, "errors": NaN, "loss": NaN}'
    assert f"{alone.result['loss']:.3f}" == "nan"
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(torch.optim.SGD([torch.zeros(1)]))
    for decide in (plateau.step, lambda loss: min(1.0, loss), lambda loss: loss < 1):
        with pytest.raises(QuorateError, match="could not pool"):
            decide(alone.result["loss"])
    assert all(f"`{name}` stays at this party" in alone.warned for name in values)

    mixed = call(values | {"auc": quorate.Auc([0, 1], [0.1, 0.9])}, samples=2)
    assert ([each.name for each in mixed.own.noisy.forms], mixed.own.values, mixed.own.goal) == (["auc"], {}, None)
    assert all(map(math.isnan, mixed.result.values()))


def test_a_guarantee_for_people_needs_those_of_the_held_out_rows():
    values = {"accuracy": torch.tensor([True, False])}
    alone = call(values, make_noise(has_people=True), samples=2)
    assert alone.own is None
    assert math.isnan(alone.result["accuracy"])
    assert "people=" in alone.warned
    with pytest.raises(QuorateError, match="`people` has 1 values"):
        call(values, make_noise(has_people=True), samples=2, people=["ann"])
    with pytest.raises(QuorateError, match="only for each row"):
        call(values, samples=2, people=["ann", "bob"])
