"""What `quorate federation queue` says about a queue and its server."""

from __future__ import annotations

import json
import signal
from types import SimpleNamespace

import pytest

from quorate.cli import commands, federation_queue
from quorate.sites.queue.entries import Queue


@pytest.fixture
def queue(tmp_path):
    held = Queue(tmp_path)
    (tmp_path / "one.toml").write_text("")
    held.refresh()
    held.save_sites([{"name": "north", "state": "connected", "trainings": {}}])
    return held


def test_no_site_is_connected_without_a_server(queue, capsys):
    def shown():
        federation_queue.queue(queue.folder, as_json=True)
        found = json.loads(capsys.readouterr().out)
        return found["served"], found["sites"][0]["state"]

    with queue.serving():
        assert shown() == (True, "connected")
    assert shown() == (False, "away")
    queue.update("one", state="running", why="[/x] [task]")
    federation_queue.queue(queue.folder)
    text = capsys.readouterr().out
    assert all(each in text for each in ("no server runs", "interrupted", "[/x] [task]"))
    assert text.split()[-2:] == ["north", "away"]


def test_waiting_says_each_reason_once(queue, monkeypatch, capsys):
    changes = iter([{"why": "away: `north`"}, {}, {"state": "running", "why": ""}, {"state": "finished"}])
    monkeypatch.setattr(federation_queue, "time", SimpleNamespace(sleep=lambda _: queue.update("one", **next(changes))))
    with queue.serving():
        federation_queue.queue(queue.folder, wait=True)
    assert capsys.readouterr().err == "`one` waits: away: `north`\n`one` runs\n"


def test_an_interrupted_wait_advises_no_resumption(queue, monkeypatch, capsys):
    def interrupt(seconds):
        raise KeyboardInterrupt

    monkeypatch.setattr(federation_queue, "time", SimpleNamespace(sleep=interrupt))
    monkeypatch.setattr(signal, "signal", lambda *arguments: None)
    monkeypatch.setattr("sys.argv", ["quorate", "federation", "queue", str(queue.folder), "--wait"])
    with pytest.raises(SystemExit, match="130"):
        commands.main()
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("no server runs this queue")


def test_only_a_single_training_can_be_resumed(tmp_path):
    folder = str(tmp_path)
    assert commands._has_no_run("federation", ["serve", "--identity", folder, folder])
    assert commands._has_no_run("federation", ["serve", folder, "--identity", folder])
    assert not commands._has_no_run("federation", ["serve", "--identity", folder, "recipe.toml"])
