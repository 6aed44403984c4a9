from __future__ import annotations

import json
from dataclasses import replace

import pytest

from quorate.core.errors import QuorateError
from quorate.runs.report.page import write_report
from quorate.runs.report.run_record import load
from quorate.runs.report.table import cells, titles
from quorate.runs.report.target import Target, draw_time_to_target, waiting_fraction
from tests.runs.report.runs import write_run


def record(tmp_path, name, accuracies, seconds=1.0):
    folder = write_run(tmp_path / name, steps=30)
    lines = [
        {"step": i, "clock_seconds": seconds * i, "bytes": 100 * i, "accuracy": accuracy, "test_loss": 1 - accuracy}
        for i, accuracy in enumerate(accuracies, start=1)
    ]
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    return load(folder)


def test_cost_is_taken_at_the_first_evaluation_that_meets_the_target(tmp_path):
    run = record(tmp_path, "a", [0.5, 0.8, 0.7, 0.9])
    assert Target("accuracy", 0.8).cost(run, "clock_seconds") == 2
    assert Target("accuracy", 0.85).cost(run, "bytes") == 400
    assert Target("accuracy", 0.95).cost(run, "bytes") is None
    assert Target("test_loss", 0.25).cost(run, "step") == 2
    assert Target("rmse", 1.0).cost(run, "step") is None


def test_first_run_to_reach_the_target_is_marked(tmp_path):
    runs = [
        record(tmp_path, "slow", [0.9], seconds=3.0),
        record(tmp_path, "fast", [0.5, 0.9]),
        record(tmp_path, "never", [0.1]),
    ]
    target = Target.parse("accuracy=0.9")
    column = titles(target).index("until")
    rows = cells(runs, target)
    assert [(row[column].text, row[column].best) for row in rows] == [("3.00 s", False), ("2.00 s", True), ("–", False)]  # noqa: RUF001
    assert [row[column + 1].text for row in rows[:2]] == ["100 B", "200 B"]


def test_a_time_between_two_evaluations_is_printed_with_its_resolution(tmp_path):
    often, seldom = record(tmp_path, "often", [0.1, 0.2, 0.9]), record(tmp_path, "seldom", [0.1, 0.2, 0.9], 2.0)
    lines = [line | {"step": 50 * line["step"]} for line in seldom.metrics]
    seldom = replace(seldom, metrics=tuple(lines))
    first = replace(seldom, metrics=seldom.metrics[-1:])
    target = Target("accuracy", 0.5)
    column = titles(target).index("until")
    assert [row[column].text for row in cells([often, seldom, first], target)] == [
        "3.00 s",
        "4.00 \N{EN DASH} 6.00 s",
        "0 \N{EN DASH} 6.00 s",
    ]
    assert [row[column].best for row in cells([often, seldom], target)] == [True, False]
    assert not any(row[column].best for row in cells([often, seldom, first], target))  # `first` may have been faster
    assert draw_time_to_target([often, first], ["a", "b"], target).figure.data[0].error_x.arrayminus == (6.0, 0.0)


def test_waiting_is_the_share_of_all_workers_time(tmp_path):
    run = record(tmp_path, "a", [0.5])
    assert run.trace is not None
    workers = tuple(replace(each, waiting_seconds=0.25 * run.trace.seconds) for each in run.trace.workers)
    assert waiting_fraction(replace(run, trace=replace(run.trace, workers=workers))) == pytest.approx(0.25)
    assert waiting_fraction(replace(run, trace=None)) is None


def test_figure_sorts_by_time_and_names_runs_that_miss_the_target(tmp_path):
    runs = [record(tmp_path, name, levels) for name, levels in [("b", [0.1, 0.9]), ("a", [0.9]), ("c", [0.1])]]
    picture = draw_time_to_target(runs, ["b", "a", "c"], Target("accuracy", 0.9))
    assert list(picture.figure.data[0].y) == ["c", "b", "a"]
    assert picture.reading.endswith("Never reached it: c.")
    assert draw_time_to_target(runs, ["b", "a", "c"], Target("accuracy", 0.99)).figure is None


@pytest.mark.integration
def test_the_report_of_several_runs_shows_it(tmp_path):
    runs = [record(tmp_path, name, [0.5, 0.9]).folder for name in ("a", "b")]
    page = write_report(runs, tmp_path / "report.html", Target("accuracy", 0.9)).read_text()
    assert "Time and traffic until accuracy 0.9" in page


def test_a_target_of_another_form_is_refused():
    with pytest.raises(QuorateError, match="`accuracy` is not a target"):
        Target.parse("accuracy")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("accuracy=0.95", Target("accuracy", 0.95)),
        ("accuracy >= 95 %", Target("accuracy", 0.95)),
        ("Accuracy=0,9", Target("accuracy", 0.9)),
        ("acc=95", Target("accuracy", 0.95)),
        ("loss=0.5", Target("test_loss", 0.5)),
        ("test_loss<=1e-3", Target("test_loss", 1e-3)),
    ],
)
def test_targets_are_read_in_common_notations(text, expected, tmp_path):
    assert Target.parse(text).found_in([record(tmp_path, "a", [0.5])]) == expected


def test_a_measure_that_no_run_has_is_refused(tmp_path):
    with pytest.raises(QuorateError, match=r"(?s)no run has a metric `acuracy`.*did you mean `accuracy`"):
        Target.parse("acuracy=0.9").found_in([record(tmp_path, "a", [0.5])])
