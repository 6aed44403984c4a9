from __future__ import annotations

import shutil

import pytest

from quorate.core.errors import RunError
from quorate.loops._federation.server import run_identity
from quorate.loops._federation.server.run_identity import RunIdentity
from quorate.loops._federation.wire import RunClaim


@pytest.fixture
def serve(tmp_path):
    def start(out, folder_id, identity="net", training=0):
        for each in (out, identity):
            (tmp_path / each).mkdir(exist_ok=True, parents=True)
        (tmp_path / out / "run.json").touch()
        run = RunIdentity(tmp_path / identity, tmp_path / out, folder_id, print)
        run.training = training
        return run

    return start


@pytest.mark.parametrize("identity", ["net", "older copy"])
def test_a_lost_run_continues_under_its_name_only(serve, tmp_path, identity):
    claim = serve("a/run", "first").claim
    shutil.rmtree(tmp_path / "a")
    assert serve("b/run", "second", identity).judge(claim, 7) is None
    other = serve("other", "third", identity)
    assert "`--out run`" in other.judge(claim, 7).why
    assert not other.judge(claim, 7).is_final
    other.training = 8
    assert other.judge(claim, 7).is_final


def test_a_run_whose_folder_exists_is_not_lost(serve):
    claim = serve("a/run", "first").claim
    assert "still exists" in serve("b/run", "second").judge(claim, 7).why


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


def test_a_worker_of_0_6_is_believed_only_if_there_was_no_other_run(serve):
    run = serve("run", "first")
    assert run.judge(None, 7) is None
    run.end()
    assert serve("run", "second").judge(None, 7).is_final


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
    assert "still exists" in later.judge(parallel, 7).why


def test_beside_another_run_a_worker_of_0_6_needs_this_runs_model_or_none(serve):
    serve("other", "first")
    run = serve("run", "second", training=7)
    assert [run.judge(None, training) is None for training in (0, 7, 8)] == [True, True, False]


def test_a_resumed_run_can_be_lost_again(serve):
    serve("run", "first").end()
    resumed = serve("run", "first").claim
    assert serve("run", "second").judge(resumed, 7) is None


def test_only_the_latest_runs_are_remembered(serve, monkeypatch):
    monkeypatch.setattr(run_identity, "_REMEMBERED", 2)
    claims = [serve(f"{each}/run", each).claim for each in "abc"]
    run = serve("run", "d")
    assert [run.judge(each, 7) is None for each in claims] == [True, False, False]
