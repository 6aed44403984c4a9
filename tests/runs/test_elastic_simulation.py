from __future__ import annotations

import json

import pytest

from quorate.core.errors import RecipeError, RunError
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.elastic_coordinator import read_events
from quorate.runs.engines.simulator import resolve_fault_schedule
from quorate.runs.engines.simulator import restarts_on_member_change as in_epochs
from quorate.runs.recipe.recipe import load, parse
from tests.commands import RECIPES, call, metrics, refusal, write_recipe, write_task

pytestmark = pytest.mark.usefixtures("without_reports")
SAME = ("accuracy", "loss", "steps", "clock_seconds", "bytes", "parameters_sha256", "epochs", "stalls", "samples")
LINKS = {"seconds_per_sample": "1 ms", "uplink": "8 Mbit/s", "downlink": "8 Mbit/s", "latency": "1 ms"}


def event(kind, at, *ranks, **more):
    return {"kind": kind, "at": at, "ranks": list(ranks)} | more


def with_events(*found, **more):
    return {"workers": 4, "cluster": LINKS | {"event": list(found), "detection": "100 ms", "regroup": "10 ms"} | more}


def stop_from(step):
    """Return a progress function that interrupts the run after a step, or a later one if an epoch ends meanwhile."""

    def progress(done, _):
        if done >= step:
            raise KeyboardInterrupt

    return progress


MEMBERSHIP_CHANGES = (
    event("crash", "150 ms", 1),
    event("slow", "100 ms", 2, lasts="80 ms", factor=2.0),
    event("join", "330 ms", 1),
    event("cut", "500 ms", 0, lasts="150 ms"),
)


@pytest.fixture(scope="module", params=["first_run", "local_sgd", "gossip", "diloco", "adaptive_period"])
def uninterrupted(request, tmp_path_factory):
    """A ready recipe's name, the recipe with membership changes, the result, and the run's folder."""
    place = tmp_path_factory.mktemp(request.param)
    changes = with_events(*MEMBERSHIP_CHANGES) | {"record": {"metrics": 3, "evaluate": 5, "checkpoint": 2}}
    recipe = load(write_recipe(place, changes, request.param))
    return request.param, recipe, runs.simulate(recipe, 4, place / "whole"), place / "whole"


@pytest.mark.integration
def test_epochs_are_passes_of_the_workers_that_are_there_at_first(tmp_path):
    program = {"name": "synchronous_sgd", "epochs": 1, "batch": 32}
    changes = with_events(event("crash", "150 ms", 1), event("join", "330 ms", 3)) | {"program": program}
    result = runs.simulate(load(write_recipe(tmp_path, changes)), 4, tmp_path / "run")
    assert result["steps"] == -(-1438 // (3 * 32))


@pytest.mark.slow
@pytest.mark.parametrize("step", [2, 6, 13, 18])
def test_a_resumed_run_is_like_an_uninterrupted_one(uninterrupted, step, tmp_path):
    """The bytes are equal for synchronous programs only; others had started the next step."""
    ready, recipe, whole, folder_of_whole = uninterrupted
    assert whole["epochs"] >= 3
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(recipe, 4, tmp_path / "stopped", progress=stop_from(step))
    resumed = runs.resume(tmp_path / "stopped")
    for name in SAME:
        if name != "bytes" or ready == "first_run":
            assert resumed[name] == whole[name], name
    assert read_events(tmp_path / "stopped") == read_events(folder_of_whole)
    lines = [metrics(place) for place in (tmp_path / "stopped", folder_of_whole)]
    for line in lines[0] + lines[1] if ready != "first_run" else []:
        del line["bytes"]
    assert lines[0] == lines[1]


@pytest.mark.integration
def test_the_run_folder_holds_the_membership_changes(tmp_path, monkeypatch, capsys):
    recipe, run = write_recipe(tmp_path, with_events(event("crash", "150 ms", 1), event("join", "330 ms", 1))), "run"
    assert call(monkeypatch, "run", recipe, "--out", tmp_path / run, "--json") == 0
    out, err = capsys.readouterr()
    result = json.loads(out.splitlines()[-1])
    assert err == (
        "step 3: rank 1 left; 3 workers continue after 0.18 s\nstep 5: rank 1 joined; 4 workers continue after 0.12 s\n"
    )
    first, without, stall, with_it, second_stall = read_events(tmp_path / run)
    assert first["members"] == ["rank 0", "rank 1", "rank 2", "rank 3"]
    assert (without["left"], without["joined"], without["step"]) == (["rank 1"], [], 2)
    assert (with_it["left"], with_it["joined"], with_it["stayed"]) == ([], ["rank 1"], ["rank 0", "rank 2", "rank 3"])
    assert (stall["in"], second_stall["in"]) == (without["epoch"], with_it["epoch"]) == ("1", "2")
    assert result["stalls"] == [stall["stall"], second_stall["stall"]]
    assert (result["epochs"], result["steps"], result["samples"]) == (3, 20, 32 * (4 * 18 + 3 * 2))
    facts = run_folder.read(tmp_path / run)
    assert facts["schedule"] == "rank 1 crashes at 0.15 s; rank 1 joins at 0.33 s"
    assert facts["workers"] == 4
    workers = json.loads((tmp_path / run / "trace.json").read_text())["workers"]
    assert [worker["rank"] for worker in workers] == [0, 1, 2, 3]
    assert [worker["away_seconds"] > 0 for worker in workers] == [False, True, False, False]


SERVERS = {"name": "parameter_server", "steps": 20, "servers": 1, "colocated": False}


@pytest.mark.integration
@pytest.mark.parametrize("step", [4, 9, 13])
def test_a_fault_tolerant_program_continues_and_can_be_resumed(step, tmp_path):
    changes = with_events(event("crash", "200 ms", 1)) | {"program": SERVERS}
    recipe, log = load(write_recipe(tmp_path, changes, "parameter_server")), []
    assert not in_epochs(recipe, resolve_fault_schedule(recipe, 4))
    whole = runs.simulate(recipe, 4, tmp_path / "whole", log=log.append)
    (line,) = read_events(tmp_path / "whole")
    assert (line["left"], line["clock"]) == (["rank 1"], pytest.approx(0.3))
    assert log == [f"step {line['step']}: rank 1 left; 3 workers continue"]
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(recipe, 4, tmp_path / "stopped", progress=stop_from(step))
    resumed = runs.resume(tmp_path / "stopped")
    for name in ("accuracy", "loss", "steps", "clock_seconds", "parameters_sha256"):
        assert resumed[name] == whole[name]
    assert read_events(tmp_path / "stopped") == read_events(tmp_path / "whole")
    assert metrics(tmp_path / "stopped") == metrics(tmp_path / "whole")


def test_a_run_that_fails_names_the_rank_that_left(tmp_path):
    changes = with_events(event("crash", "200 ms", 3)) | {"program": SERVERS}
    recipe = load(write_recipe(tmp_path, changes, "parameter_server"))
    with pytest.raises(RunError) as error:
        runs.simulate(recipe, 4, tmp_path / "run")
    assert error.value.problem.startswith("rank ")
    assert error.value.problem.endswith("rank 3 has left: it crashed at 0.2 s") or (
        error.value.problem == "rank 3, which serves the others, has left: it crashed at 0.2 s"
    )
    assert run_folder.read(tmp_path / "run")["status"] == "failed"


@pytest.mark.integration
@pytest.mark.parametrize("ready", ["first_run", "gossip", "parameter_server"])
def test_events_after_the_end_change_no_bit(ready, tmp_path):
    plain = runs.simulate(load(write_recipe(tmp_path, with_events(), ready)), 4, tmp_path / "plain")
    changes = with_events(event("pause", "1 h", 1, lasts="1 s"), event("cut", "1 h", 1, lasts="50 ms"))
    found = runs.simulate(load(write_recipe(tmp_path, changes, ready)), 4, tmp_path / "found")
    for name in ("clock_seconds", "bytes", "parameters_sha256"):
        assert found[name] == plain[name]
    assert not (tmp_path / "found" / "events.jsonl").exists()


@pytest.mark.parametrize(
    ("ready", "changes", "problem", "hint"),
    [
        (
            "parameter_server",
            with_events(event("crash", 1.0, 1), event("join", 2.0, 1)),
            "program `parameter_server` continues without workers that leave, but can't admit workers that join",
            'leave out the events of the kind "join"',
        ),
        (
            "first_run",
            with_events(event("crash", 1.0, 1)) | {"partition": {"name": "shards"}},
            "when the workers change, the samples are redistributed, so the partition `shards` can't be kept",
            'name = "iid" in [partition]',
        ),
        (
            "gossip",
            with_events(event("crash", 1.0, 1))
            | {"program": {"name": "ad_psgd", "steps": 20}, "topology": {"name": "ring"}},
            "program `ad_psgd` uses point-to-point connections, which are not rebuilt when a worker leaves",
            'leave out the events of the kinds "crash", "join" and "cut"',
        ),
        (
            "torus_gossip",
            with_events(event("crash", 1.0, 1)),
            None,
            None,
        ),
        (
            "first_run",
            with_events(event("crash", 1.0, 7)),
            "rank 7 crashes at 1 s, but of 4 workers the last is rank 3",
            "ranks = [3], or --simulate 8",
        ),
    ],
)
def test_events_that_a_program_can_not_survive_are_refused_before_the_run(ready, changes, problem, hint, tmp_path):
    recipe = load(write_recipe(tmp_path, changes, ready))
    with pytest.raises(RecipeError) as error:
        resolve_fault_schedule(recipe, 4)
    if problem is None:
        assert error.value.problem.startswith("with the 3 workers that are present from 1 s: ")
    else:
        assert (error.value.problem, error.value.hint) == (problem, hint)


@pytest.mark.integration
def test_check_shows_the_schedule_and_refuses_as_run_does(tmp_path, monkeypatch, capsys):
    recipe = write_recipe(tmp_path, with_events(event("crash", 1.0, 1), event("join", 2.0, 1)))
    assert call(monkeypatch, "check", recipe) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert "faults rank 1 crashes at 1 s; rank 1 joins at 2 s" in shown
    assert "when a worker leaves restart from the last step with the new members" in shown
    message = "rank 1 crashes at 1 s, but of 1 workers the last is rank 0\nhint: ranks = [0], or --simulate 2"
    assert refusal(monkeypatch, capsys, "check", recipe, "--workers", 1) == message
    assert refusal(monkeypatch, capsys, "run", recipe, "--simulate", 1, "--out", tmp_path / "none") == message
    assert not (tmp_path / "none").exists()


def test_an_error_in_an_event_names_its_place(tmp_path, monkeypatch, capsys):
    recipe = write_recipe(tmp_path, with_events(event("crash", 1.0, 1), event("pause", 2.0, 1)))
    assert refusal(monkeypatch, capsys, "check", recipe) == (
        "[cluster] `event.1`: a pause needs `lasts`, e.g. lasts = \"2 s\", got {'kind': 'pause', 'at': 2.0,"
        " 'ranks': [1]}"
    )


@pytest.mark.integration
def test_an_elastic_simulation_may_be_of_any_task(tmp_path):
    recipe = load(write_task(tmp_path, 20))
    changed = recipe.cluster.model_validate(with_events(event("crash", "50 ms", 2))["cluster"])
    object.__setattr__(recipe, "cluster", changed)
    assert runs.simulate(recipe, 3, tmp_path / "run")["steps"] == 20


def test_the_recipe_of_stragglers_has_all_kinds_of_events(tmp_path):
    recipe = load(RECIPES / "stragglers.toml")
    schedule = resolve_fault_schedule(recipe, recipe.workers)
    assert {each.kind for each in schedule.events} == {"pause", "slow", "crash", "join", "cut"}
    assert in_epochs(recipe, schedule)
    assert parse(recipe.to_toml(), recipe.name, recipe.folder) == recipe
