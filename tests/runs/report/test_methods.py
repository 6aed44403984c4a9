"""Runs are named by the settings in which they differ."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from quorate.runs.report.figure_file import group_by_method
from quorate.runs.report.run_record import Result, RunRecord, line_names, name_methods, unique_run_names


def record(text, seed=0, digest="a", **facts):
    facts = {"recipe": "r", "seed": seed, "status": "finished"} | facts
    folder = Path(f"r-{abs(hash((text, seed))):016x}")
    return RunRecord(folder, facts, Result(parameters_sha256=digest), f"seed = {seed}\n{text}", (), None)


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        (["optimizer.lr = 0.1", "optimizer.lr = 0.2"], ["lr=0.1", "lr=0.2"]),
        (["a.lr = 1\nb.lr = 1", "a.lr = 2\nb.lr = 3"], ["a.lr=1, b.lr=1", "a.lr=2, b.lr=3"]),
        (['program.name = "x"', 'program.name = "y"\nperiod = {name = "every", tau = 4}'], ["x", "y"]),
        (['a.name = "x"', 'a = {name = "y", mu = 1}', 'a = {name = "y", mu = 2}'], ["x", "y, mu=1", "y, mu=2"]),
        (
            ['codec = [{name = "top_k", ratio = 0.1}]', 'codec = [{name = "top_k", ratio = 1}]'],
            ["ratio=0.1", "ratio=1"],
        ),
        (["", 'codec = [{name = "int8"}]'], ["r", "int8"]),
        (["a.steps = 1\nrecord.evaluate = 1", "a.steps = 2\nrecord.evaluate = 2"], ["steps=1", "steps=2"]),
        (["partition.seed = 1", "partition.seed = 2"], ["partition.seed=1", "partition.seed=2"]),
    ],
)
def test_methods_are_named_by_what_differs_and_seeds_belong_together(texts, expected):
    assert name_methods([record(text, seed) for seed in (0, 1) for text in texts]) == expected * 2


def test_several_recipes_are_named_too():
    records = [record("lr = 1"), record("lr = 2"), record("lr = 3", recipe="other"), record("no TOML", recipe="bad")]
    assert name_methods(records) == ["r, lr=1", "r, lr=2", "other", "bad"]


def test_runs_before_and_after_a_change_of_code_are_not_averaged():
    records = [record("", seed, digest, started=digest) for seed in (0, 1) for digest in ("2", "1")]
    assert name_methods(records) == ["r (2)", "r (1)"] * 2


def test_a_report_of_trials_has_no_hashes():
    records = [record(f"lr = {lr}", seed) for lr in (1, 2) for seed in (0, 1)]
    assert unique_run_names(records) == ["lr=1, seed 0", "lr=1, seed 1", "lr=2, seed 0", "lr=2, seed 1"]
    assert line_names(records) == ["lr=1", "lr=1", "lr=2", "lr=2"]
    assert line_names([replace(each, folder=Path(name)) for each, name in zip(records, "abcd", strict=True)]) == [
        *"abcd"
    ]


def test_a_figure_orders_lines_by_their_numbers_and_counts_unfinished_runs():
    records = [record("tau = 16"), record("tau = 4"), record("tau = 4", 1, status="failed")]
    assert list(group_by_method(records)) == ["tau=4 (1 of 2 unfinished)", "tau=16"]
