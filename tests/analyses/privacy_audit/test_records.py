"""Findings as JSON: means over trials, what counts as a leak, and samples as images or rows."""

from __future__ import annotations

import base64
from dataclasses import replace

import pytest
import torch

from quorate.analyses.privacy_audit.records import findings_to_records
from quorate.privacy.leakage import Finding
from quorate.tasks import Data
from quorate.tasks.digits import digits

DIGITS = digits()
FOUND = Finding("closed form", "server", "an image of a client", "PSNR, dB", 40.0, 10.0)


def records(*findings, task=DIGITS):
    return findings_to_records(findings, task)


def test_trials_of_an_attack_become_a_mean_with_its_confidence_interval():
    trials = [replace(FOUND, value=value) for value in (30.0, 40.0, 50.0)]
    mean, other = records(*trials, replace(FOUND, attack="DLG"))
    assert (mean["value"], mean["chance"], mean["trials"]) == (40.0, 10.0, 3)
    half = 4.3027 * 10 / 3**0.5  # Student's t with two degrees of freedom
    assert [mean["low"], mean["high"]] == pytest.approx([40 - half, 40 + half], abs=0.01)
    assert other["attack"] == "DLG"
    assert other["low"] is None


def test_an_interval_stays_within_the_possible_values():
    (found,) = records(*(replace(FOUND, measure="correct labels, %", value=value) for value in (60.0, 100.0)))
    assert (found["low"], found["high"]) == (0.0, 100.0)


def test_leak_requires_a_significant_gain_over_chance():
    def leaks(*values, **changes):
        return records(*(replace(FOUND, value=value, **changes) for value in values))[0]["leaks"]

    assert leaks(30.0, 31.0, 32.0)
    assert not leaks(9.0, 10.0, 12.0)
    assert not leaks(0.02, chance=0.01, low=0.0, high=0.05)
    assert leaks(0.04, chance=0.01, low=0.02, high=0.06)


def test_one_sample_that_is_recovered_exactly_is_a_leak():
    def found(*pairs):
        row = replace(FOUND, target="a row of a client", measure="atypical values, %")
        return records(*(replace(row, value=value, chance=chance) for value, chance in pairs))[0]

    assert found((100.0, 70.0), (50.0, 90.0), (50.0, 90.0))["leaks"]
    assert found((100.0, 70.0), (50.0, 90.0))["exact"] == 1
    assert not found((99.0, 70.0), (50.0, 90.0), (50.0, 90.0))["leaks"]
    assert not found((100.0, 100.0), (50.0, 90.0))["leaks"]  # the median person
    (labels,) = records(*(replace(FOUND, measure="correct labels, %", value=v, chance=90.0) for v in (100.0, 60.0)))
    assert (labels["leaks"], labels["exact"]) == (False, 0)


def test_images_are_bytes_and_each_true_one_is_shown_once():
    x = DIGITS.test.x[:2]
    (found,) = records(*(replace(FOUND, samples=(x + 5, x)) for _ in range(3)))
    samples = found["samples"]
    assert samples["shape"] == [1, 8, 8]
    assert len(samples["true"]) == len(samples["recovered"]) == 2
    assert list(base64.b64decode(samples["true"][0])) == (x[0] * 255).round().int().tolist()
    assert set(base64.b64decode(samples["recovered"][0])) == {255}


def test_rows_are_text_by_the_task_s_own_description():
    task = replace(DIGITS, describe=lambda x: {"sum": f"{float(x.sum()):.0f}"})
    (found,) = records(replace(FOUND, samples=(torch.ones(1, 64), torch.zeros(1, 64))), task=task)
    assert found["samples"]["rows"] == [[{"sum": "0"}, {"sum": "64"}]]


def test_recovered_rows_include_the_most_frequent_value_of_each_column():
    x = torch.tensor([[1.0, 5.0], [1.0, 6.0], [2.0, 6.0]])
    task = replace(DIGITS, test=Data(x, torch.zeros(3)))
    (found,) = records(replace(FOUND, samples=(x[:1], x[:1])), task=task)
    assert found["samples"]["frequent"] == {"1": "1", "2": "6"}
