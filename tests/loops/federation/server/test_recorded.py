from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from quorate.core.jsonl import read_lines
from quorate.engines.grpc.control_plane import ClientStatus, Status
from quorate.engines.grpc.training_status import TrainingStatus
from quorate.loops.federation.server import recorded
from quorate.loops.federation.server.server import _create_folder
from quorate.programs.rounds.messages import Pace
from quorate.runs import run_folder
from tests.loops.federation.server.stand_ins import make_saved, make_setup

STOPPED = {"status": "stopped", "result": None}


def summarize(*lines):
    summary = recorded.Recorded()
    for each in lines:
        summary.add(each)
    return summary


def written(seconds_ago):
    return {"written_at": datetime.fromtimestamp(1000 - seconds_ago, UTC).isoformat()}


def of_worker(name, **columns):
    return {f"worker/{name}/{column}": value for column, value in columns.items()}


def test_the_last_status_has_the_latest_numbers_of_the_run_and_of_each_worker():
    ben = of_worker("ben", val=0.75, steps_per_second=3.0, waiting_share=0.25, bytes_up=10, bytes_down=20)
    summary = summarize(
        {"step": 4, "worker_steps": {"ben": 4}, "val": 0.5, "value_steps": {"val": 3}, **ben, **written(50)},
        {"step": 8, "round": 2, "total_steps": 100, "worker_steps": {"ben": 3, "anna": 2}, **written(30)},
        {"step": 8, "clock_seconds": 6.0, "worker_steps": {}, **of_worker("ben", steps_per_second=0), **written(10)},
        {"step": 8, **of_worker("anna", bytes_up=5)},
        {"val": 9.0},
    )
    of_ben = TrainingStatus(7, None, 3.0, 0.25, {"val": 0.75}, {"val": 3}, age=50)
    clients = (
        ClientStatus(0, "anna", "ended", None, 0, 5, 0, 0, training=TrainingStatus(2)),
        ClientStatus(1, "ben", "ended", None, 0, 10, 20, 0, training=of_ben),
    )
    training = TrainingStatus(8, 100, values={"val": 0.5}, value_steps={"val": 3}, age=30)
    expected = Status(str(Path.cwd()), "stopped", 2, None, 6.0, None, None, clients, training=training)
    assert summary.describe(Path(), STOPPED) == expected
    finished = {"status": "finished", "result": {"rounds": 3, "clock_seconds": 5.0}}
    assert summary.describe(Path(), finished) == replace(expected, state="over", rounds=3, seconds=5.0, eta=0.0)


def test_the_means_are_weighted_by_time_and_leave_out_pauses_and_rewinds():
    summary = summarize(
        {"step": 500, "clock_seconds": 2, "steps_per_second": 5, "waiting_share": 0.5},  # it continues a lost run
        {"step": 500, "clock_seconds": 3, "steps_per_second": 0},
        {"step": 506, "clock_seconds": 8, "steps_per_second": 9, "waiting_share": 0.25},
        {"step": 508, "clock_seconds": 8, "steps_per_second": 9},
        {"step": 510, "clock_seconds": 90},
        {"step": 400, "clock_seconds": 95, "steps_per_second": 9},
        {"step": 414, "clock_seconds": 97, "steps_per_second": 9},
    )
    expected = TrainingStatus(414, None, (10 + 6 + 14) / (2 + 6 + 2), (1 + 1.5) / (2 + 6))
    assert summary.describe(Path(), STOPPED).training == expected


def test_a_logged_value_replaces_one_that_is_not_older_but_the_servers_columns_do_not():
    summary = summarize(
        {"step": 4, "val": 9.0},
        {"step": 8, "val": 1.0, "workers": 2},
        {"step": 8, "val": 2.0, "workers": 0},
        {"step": 12, "val": 3.0, "value_steps": {"val": 6}},
    )
    assert summary.curves["val"] == [(4, 9), (8, 3)]
    assert summary.curves["workers"] == [(8, 2), (8, 0)]
    assert [summary.describe_run(step).values for step in (3, 7, 8)] == [{}, {"val": 9}, {"val": 3}]


def test_a_rewind_drops_only_the_values_of_later_models():
    summary = summarize(
        {"step": 4, "val": 50.0, **of_worker("anna", val=50.0)},
        {"step": 8, "loss": 2.0, **of_worker("anna", loss=2.0, bytes_up=10)},
        {"step": 4},
    )
    assert summary.describe_run(8).values == {"val": 50}
    assert summary.workers["anna"].columns == {"val": 50, "bytes_up": 10}


def test_a_full_curve_loses_every_other_point_and_keeps_that_spacing(monkeypatch):
    def list_steps(count):
        summary = summarize(*({"loss": 0.5, "step": step} for step in range(1, count + 1)))
        return [step for step, _ in summary.curves["loss"]]

    monkeypatch.setattr(recorded, "_POINTS", 5)
    assert list_steps(5) == [1, 2, 3, 4, 5]
    assert list_steps(6) == [2, 4, 6]
    assert list_steps(8) == [2, 4, 6, 8]


def test_the_worker_that_was_silent_for_longest_is_forgotten(monkeypatch):
    monkeypatch.setattr(recorded, "_WORKERS", 2)
    summary = summarize(*({"step": 4, "worker_steps": {name: 3}} for name in ("anna", "ben", "anna", "carl")))
    assert summary.workers.keys() == {"anna", "carl"}
    assert [summary.describe_worker(name).step for name in ("anna", "ben")] == [6, 0]


def test_the_position_has_the_factor_of_the_rate_and_the_length_only_if_there_are_any():
    pace = Pace(period=4, fragments=2, adaptive_rate=True, boost=1.6)
    saved = make_saved(12, clock=20, pace=pace)._replace(seconds=5.0)
    expected = {"round": 3, "step": 12, "clock_seconds": 5, "period": 8}
    assert recorded.describe_position(saved) == expected | {"rate_factor": 1.6, "total_steps": 12 + 80 / 1.6}
    plain = make_saved(12)._replace(setup=make_setup(steps=None))
    assert recorded.describe_position(plain).keys() == expected.keys()


def test_a_rewind_credits_each_worker_with_its_steps_up_to_the_model(tmp_path):
    def rewind(step):
        recorded.record_rewind(tmp_path, make_saved(step))
        return read_lines(tmp_path / "metrics.jsonl")[-1]

    spent = {"clock_seconds": 9.0, "bytes_up": 10, "bytes_down": 20}
    recorded.append_metrics(tmp_path, {"step": 8, "worker_steps": {"anna": 7}})
    recorded.append_metrics(tmp_path, {"step": 24, "worker_steps": {"anna": 16, "ben": 7}})
    recorded.append_metrics(tmp_path, {"step": 24, "worker_steps": {}, **spent})
    line = rewind(12)  # a quarter of the second line
    assert line["worker_totals"] == {"anna": 7 + 4, "ben": 2}
    assert line.items() >= (spent | {"step": 12, "workers": 0, "steps_per_second": 0}).items()
    assert read_lines(tmp_path / "events.jsonl") == [
        {"step": 12, "note": "an operator has rewound the run from step 24"}
    ]
    assert rewind(24)["worker_totals"] == {"anna": 23, "ben": 7}
    assert rewind(20)["worker_totals"] == {"anna": 7 + 12, "ben": 5}
    recorded.append_metrics(tmp_path, {"step": 24, "worker_steps": {"ben": 3}})
    assert rewind(24)["worker_totals"] == {"anna": 19, "ben": 8}


def test_a_line_that_a_crash_has_cut_is_dropped(tmp_path):
    for name, append in (("metrics.jsonl", recorded.append_metrics), ("events.jsonl", recorded.append_event)):
        (tmp_path / name).write_text('{"step": 4}\n{"st')
        append(tmp_path, {"step": 8})
        assert [each["step"] for each in read_lines(tmp_path / name)] == [4, 8]


def test_a_killed_server_is_told_from_one_that_has_stopped(tmp_path):
    _create_folder(tmp_path)
    assert recorded.read_last_status(tmp_path) is None
    assert "was killed" in recorded.read_killed_status(tmp_path).error
    run_folder.update(tmp_path, STOPPED)
    assert recorded.read_last_status(tmp_path).state == "stopped"
    assert recorded.read_facts(tmp_path)["status"] == "stopped"


def test_the_run_of_a_recipe_has_no_status_after_a_kill(tmp_path):
    _create_folder(tmp_path)
    run_folder.update(tmp_path, {"recipe": {}})
    assert recorded.read_killed_status(tmp_path) is None
