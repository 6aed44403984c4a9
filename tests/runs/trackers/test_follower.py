import json
import threading

import pytest

from quorate.core.errors import QuorateWarning
from quorate.core.jsonl import write_lines
from quorate.runs.trackers import follower
from quorate.runs.trackers.selection import send_run, track_run, use_trackers
from quorate.runs.trackers.sent import Sent, record_path
from tests.commands import until
from tests.runs.trackers.support import Memory


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(follower, "POLL_SECONDS", 0.005)
    monkeypatch.setattr(follower, "RETRY_SECONDS", 0.005)
    monkeypatch.setattr(follower, "SETTLE_SECONDS", 1e9)


def write(folder, *lines, **facts):
    facts = {"recipe": "r", "engine": "simulator", "workers": 2, "status": "running"} | facts
    if not (folder / "run.json").exists():
        (folder / "recipe.toml").write_text("seed = 0")
        (folder / "run.json").write_text(json.dumps(facts))
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))


def test_lines_arrive_during_the_run_and_the_last_one_when_it_is_final(tmp_path):
    tracker = Memory()
    write(tmp_path)
    with use_trackers(tracker), track_run(tmp_path):
        write(tmp_path, {"step": 1, "a": 1, "nan": None, "text": "x"}, {"step": 2, "a": 2})
        until(lambda: tracker.values)
        write(tmp_path, {"step": 1, "a": 1}, {"step": 2, "a": 3, "b": 4})
    assert tracker.values == [("a", 1, 1), ("a", 2, 3), ("b", 2, 4)]


def test_a_result_that_replaces_a_sent_value_is_sent_too(tmp_path, monkeypatch):
    monkeypatch.setattr(follower, "SETTLE_SECONDS", -1e9)
    tracker = Memory()
    write(tmp_path, {"step": 2, "a": 2, "b": 1, "wall_seconds": 1})
    with use_trackers(tracker), track_run(tmp_path):
        write(tmp_path, {"step": 2, "a": 3, "b": 1, "wall_seconds": 2})
    assert tracker.values == [("a", 2, 2), ("b", 2, 1), ("wall_seconds", 2, 1), ("a", 2, 3)]


def test_metrics_of_rank_0_alone_get_a_prefix(tmp_path):
    tracker = Memory()
    write(tmp_path, {"step": 1, "train_loss": 1}, {"step": 2}, engine="processes")
    with use_trackers(tracker), track_run(tmp_path):
        write(tmp_path, {"step": 1, "train_loss": 5, "ranks": 2})
    assert tracker.values == [("rank_0/train_loss", 1, 1), ("train_loss", 1, 5), ("ranks", 1, 2)]


def test_a_long_file_that_is_written_anew_is_read_from_its_start(tmp_path):
    tracker, steps = Memory(), range(1, 300)
    write(tmp_path, *({"step": step, "bytes": 1} for step in steps), engine="processes")
    with use_trackers(tracker), track_run(tmp_path):
        write_lines(tmp_path / "metrics.jsonl", [{"step": step, "bytes": 2, "ranks": 2} for step in steps])
        until(lambda: ("bytes", 298, 2) in tracker.values)
    assert [step for name, step, _ in tracker.values if name == "bytes"] == list(steps)


@pytest.mark.parametrize(("engine", "rank"), [("processes", 1), ("federation", 0)])
def test_the_folder_of_another_rank_or_of_a_client_is_never_sent(tmp_path, engine, rank):
    tracker = Memory()
    write(tmp_path, {"step": 1, "a": 1}, engine=engine, rank=rank)
    with use_trackers(tracker):
        send_run(tmp_path)
    assert tracker.runs == tracker.values == tracker.statuses == []


@pytest.mark.integration
@pytest.mark.parametrize("method", ["start", "log"])
def test_a_failing_tracker_warns_once_and_catches_up(tmp_path, method):
    tracker, failures = Memory(), []
    working = getattr(tracker, method)

    def flaky(argument):
        if len(failures) < 3:
            failures.append(1)
            raise ConnectionError("no answer from https://ann:password@example.org")
        return working(argument)

    setattr(tracker, method, flaky)
    write(tmp_path, {"step": 1, "a": 1}, {"step": 2, "a": 2})
    with pytest.warns(QuorateWarning, match="has failed") as said, use_trackers(tracker), track_run(tmp_path):
        until(lambda: tracker.values)
    assert len(said) == 1
    assert "password" not in str(said[0].message)
    assert (tracker.values, tracker.statuses) == ([("a", 1, 1), ("a", 2, 2)], ["finished"])


def test_a_tracker_that_hangs_is_left_behind_and_not_used_for_the_rest_of_a_sweep(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(follower, "TIMEOUT_SECONDS", 0.01)
    tracker, released = Memory(), threading.Event()
    tracker.log = lambda metrics: released.wait()
    write(tmp_path, {"step": 1, "a": 1}, {"step": 2, "a": 2})
    with use_trackers(tracker, "sweep"):
        send_run(tmp_path)
        send_run(tmp_path)
    released.set()
    until(lambda: all(thread.name != "tracker" for thread in threading.enumerate()))
    assert capsys.readouterr().err.count("warning:") == 1  # printed, as warnings are errors here
    assert len(tracker.runs) == 1


def test_each_line_of_a_server_of_loops_is_sent_once_also_at_the_same_or_an_earlier_step(tmp_path):
    tracker = Memory()
    points = [(8, 20), (8, 0), (4, 0), (6, 10)]
    lines = [{"step": step, "speed": speed} for step, speed in points]
    for count in (2, 4):
        write(tmp_path, *lines[:count], recipe=None, settings={})
        with use_trackers(tracker), track_run(tmp_path):
            until(lambda count=count: len(tracker.values) == count)
    assert tracker.values == [("speed", *each) for each in points]


def follow(folder, tracker):
    """Send a run that has ended, in one pass."""
    following = follower.Follower("memory", lambda: tracker, folder, None)
    following.end("finished")
    following.start()
    return following.wait()


def write_loops(folder, steps):
    write(folder, *({"step": step, "a": place} for place, step in enumerate(steps)), recipe=None, settings={})


def test_a_partly_written_line_of_loops_is_sent_when_it_is_complete(tmp_path):
    tracker = Memory()
    write_loops(tmp_path, [1, 5, 5, 3])
    path = tmp_path / "metrics.jsonl"
    whole = path.read_text()
    path.unlink()
    assert follow(tmp_path, tracker)
    for text in (whole[:-4], whole, whole):
        path.write_text(text)
        assert follow(tmp_path, tracker)
    assert tracker.values == [("a", 1, 0), ("a", 5, 1), ("a", 5, 2), ("a", 3, 3)]


def test_lines_of_loops_continue_after_the_last_call_that_has_succeeded(tmp_path):
    class Failing(Memory):
        def log(self, metrics):
            if self.values:
                raise ConnectionError
            super().log(metrics)

    write_loops(tmp_path, range(1, 103))
    with pytest.warns(QuorateWarning, match="has failed"):
        follow(tmp_path, Failing())
    tracker = Memory()
    follow(tmp_path, tracker)
    assert tracker.values == [("a", 101, 100), ("a", 102, 101)]


@pytest.mark.parametrize(("is_same_run", "steps"), [(True, [7, 2]), (False, [4, 6, 7, 2])])
def test_lines_that_version_0_6_has_sent_are_repeated_only_for_a_new_run_of_the_tracker(tmp_path, is_same_run, steps):
    old = [{"step": step, "a": 1} for step in (4, 6, 7)]
    write(tmp_path, *old, {"step": 2, "a": 1, "written_at": 9.0}, recipe=None, settings={})
    sent = Sent(tracker="memory", id=tmp_path.name if is_same_run else "deleted", last={"a": (6, 1), "b": (4, 9)})
    sent.save(record_path(tmp_path, "memory", "memory"))
    tracker = Memory()
    follow(tmp_path, tracker)
    assert [step for name, step, _ in tracker.values if name == "a"] == steps
