from __future__ import annotations

import shutil

import pytest

from quorate.core.errors import RunError
from quorate.core.locks import lock_file
from quorate.loops.federation.server import run_identity
from quorate.loops.federation.server.run_identity import RunIdentity
from quorate.loops.federation.wire import RunClaim
from tests.loops.federation.server.stand_ins import Clock


@pytest.fixture
def clock(monkeypatch):
    return Clock(monkeypatch, run_identity)


@pytest.fixture
def serve(tmp_path, clock):
    def start(out, folder_id, identity="net", training=0, uptime=30):
        for each in (out, identity):
            (tmp_path / each).mkdir(exist_ok=True, parents=True)
        (tmp_path / out / "run.json").touch()
        run = RunIdentity(tmp_path / identity, tmp_path / out, folder_id, print)
        run.note_training(training)
        clock.now += uptime
        return run

    return start


@pytest.mark.parametrize("identity", ["net", "older copy"])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_lost_run_continues_in_any_folder(serve, tmp_path, capsys, identity, is_deleted):
    claim = serve("a/run", "first", training=7).claim
    if is_deleted:
        shutil.rmtree(tmp_path / "a")
    assert serve("other", "second", identity).judge(claim, 7) is None
    assert "workers of the run `run` have lost their server" in capsys.readouterr().out


def test_only_a_folder_in_the_place_of_the_lost_one_gives_up_a_model_of_its_own(serve, tmp_path):
    claim = serve("a/run", "first", training=7).claim
    assert "still exists" in serve("b/run", "second", training=8).judge(claim, 7).why
    shutil.rmtree(tmp_path / "a")
    refusal = serve("other", "third", training=9).judge(claim, 7)
    assert ("`--out run`" in refusal.why, refusal.is_final) == (True, True)
    assert serve("c/run", "fourth", training=10).judge(claim, 7) is None


@pytest.mark.parametrize(("timeout", "seconds"), [(0, 30), (300, 30), (20, 5)])
def test_another_folder_continues_a_lost_run_once_no_new_worker_has_come(serve, clock, timeout, seconds):
    claim = serve("first", "a", training=7).claim
    run = serve("second", "b", uptime=seconds - 1)
    assert not run.judge(claim, 7, timeout).is_final
    clock.now += 1
    assert run.judge(claim, 7, timeout) is None


def test_another_folder_begins_a_new_run_with_new_workers_although_old_ones_came_first(serve, clock):
    claim = serve("first", "a", training=7).claim
    run = serve("second", "b", uptime=1)
    assert run.judge(claim, 7) is not None
    assert run.judge(None, 0) is None
    clock.now += 100  # the new run waits for its further workers
    assert not run.judge(claim, 7, has_successor=True).is_final
    run.note_training(8)
    assert run.judge(claim, 7).is_final


def test_a_repeated_command_without_a_folder_takes_the_workers_of_the_lost_run_at_once(serve):
    claim = serve("loops", "a", training=7).claim
    run = serve("loops-2", "b", uptime=0)
    run.is_named = False
    assert run.judge(claim, 7) is None


def test_a_folder_in_the_place_of_the_lost_one_takes_its_workers_at_once(serve):
    claim = serve("run", "a", training=7).claim
    assert serve("run", "b", uptime=0).judge(claim, 7) is None


def test_a_script_that_names_its_run_continues_under_that_name_only(serve):
    claim = serve("a/run", "first", training=7).make_claim(RunClaim(name="run"))
    assert not serve("other", "second").judge(claim, 7).is_final
    same = serve("b/run", "third")
    assert same.judge(claim, 7) is None
    assert serve("other", "fourth").judge(same.make_claim(claim), 7) is not None


def test_a_run_whose_server_is_running_is_not_lost(serve, tmp_path):
    claim = serve("a/run", "first").claim
    with lock_file(tmp_path / "a/run/lock"):
        assert "still running" in serve("b/run", "second").judge(claim, 7).why


@pytest.mark.parametrize("training", [0, 7])
def test_a_stopped_run_continues_only_in_its_own_folder(serve, training):
    lost = serve("run", "first").claim
    stopped = serve("run", "second")
    stopped.end()
    told = stopped.claim.model_copy(update={"is_stopped": True})
    assert all(serve("run", "third").judge(each, training).is_final for each in (lost, stopped.claim))
    assert serve("run", "third", "older copy").judge(told, training).is_final
    resumed = serve("renamed", "second", training=7)
    assert (resumed.judge(told, training), resumed.judge(lost, 7)) == (None, None)


def test_a_script_that_names_its_run_waits_for_it(serve):
    run = serve("first", "id", training=7)
    assert (run.judge(None, 0), run.judge(RunClaim(name="first"), 0)) == (None, None)
    assert not run.judge(RunClaim(name="second"), 0).is_final


def test_the_last_folder_of_a_model_decides_whether_its_run_has_ended(serve):
    first = serve("a", "first", training=7).claim
    serve("b", "second", training=7).end()
    assert serve("c", "third").judge(first, 7).is_final
    serve("b", "second", training=7)
    assert serve("d", "fourth").judge(first, 7) is None


def test_a_damaged_list_is_refused_and_a_folder_that_cannot_be_written_is_named(serve, tmp_path, capsys):
    RunIdentity(tmp_path / "missing", tmp_path / "run", "id", print)
    assert "give each run its own --out" in capsys.readouterr().out
    serve("run", "id")
    (tmp_path / "net" / "runs.json").write_text("[")
    with pytest.raises(RunError, match="is damaged"):
        serve("run", "id")


def test_the_end_of_a_run_covers_its_lost_folders_but_no_run_that_began_meanwhile(serve, tmp_path):
    lost = serve("a/run", "first", "other machine").claim
    continued = serve("b/run", "second")
    assert continued.judge(lost, 7) is None
    parallel = serve("c/run", "third").claim
    continued.end()
    later = serve("d/run", "fourth")
    assert "has ended" in later.judge(lost, 7).why
    assert later.judge(parallel, 7) is None


def test_a_list_of_0_7_without_models_tells_that_a_run_has_ended(serve, tmp_path):
    (tmp_path / "net").mkdir()
    (tmp_path / "net/runs.json").write_text('{"format":1,"folders":{"old":{"path":"/old","has_ended":true}}}')
    for folder_id in ("second", "third"):  # the first of which writes the list again
        assert "has ended" in serve("run", folder_id).judge(RunClaim(name="old", folder="old"), 7).why


def test_a_resumed_run_can_be_lost_again(serve):
    serve("run", "first").end()
    resumed = serve("run", "first").claim
    assert serve("run", "second").judge(resumed, 7) is None


def test_only_the_latest_runs_are_remembered(serve, monkeypatch):
    monkeypatch.setattr(run_identity, "_REMEMBERED", 2)
    claims = [serve(f"{each}/run", each).claim for each in "abc"]
    run = serve("run", "d", training=8)
    assert [run.judge(each, 7) is None for each in claims] == [True, True, False]
