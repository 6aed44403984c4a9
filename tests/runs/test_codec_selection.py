from __future__ import annotations

from dataclasses import replace

import pytest

from quorate.core.errors import QuorateError, RunError
from quorate.exchange.codec_choice import Choice
from quorate.exchange.codecs.adaptive import Adaptive
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.collectives.direct import direct
from quorate.exchange.exchange import Exchange
from quorate.runs import codec_selection, run_folder
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from tests.commands import TASK, metrics, stop_at, write_recipe, write_task

SLOW = {"seconds_per_sample": "1 us", "uplink": "1 Mbit/s", "downlink": "1 Mbit/s", "latency": "1 ms"}
FAST = {"seconds_per_sample": "1 ms", "uplink": "10 Gbit/s", "downlink": "10 Gbit/s", "latency": "1 us"}
TWO = {"name": "adaptive", "candidates": ["dense", "top_k 0.01"]}


def adaptive(tmp_path, cluster=SLOW, codec=TWO, ready="first_run", **changes):
    return load(write_recipe(tmp_path, {"codec": [codec], "cluster": cluster, **changes}, ready))


def chosen(run) -> Choice:
    return Choice.from_facts(run_folder.read(run)[codec_selection.KEY])


@pytest.mark.integration
@pytest.mark.parametrize(("cluster", "name"), [(SLOW, "top_k 0.01"), (FAST, "dense")])
def test_adaptive_run_equals_a_run_with_the_chosen_codec(cluster, name, tmp_path):
    told: list[str] = []
    recipe = adaptive(tmp_path, cluster)
    result = runs.simulate(recipe, 3, tmp_path / "run", log=told.append)
    assert chosen(tmp_path / "run").name == name
    assert told == [str(chosen(tmp_path / "run"))]
    assert told[0].startswith(f"adaptive: {name}, because ")
    codecs = [{"name": "error_feedback"}, {"name": "top_k", "ratio": 0.01}] if name != "dense" else []
    alone = runs.simulate(load(write_recipe(tmp_path, {"cluster": cluster, "codec": codecs})), 3, tmp_path / "alone")
    for key in ("parameters_sha256", "bytes") if name != "dense" else ("parameters_sha256",):
        assert result[key] == alone[key]


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["ideal", "gloo"])
@pytest.mark.parametrize(("size", "rate"), [(2, "10 Mbit/s"), (4, "1 Mbit/s"), (4, "1 Gbit/s"), (33, "10 Mbit/s")])
def test_no_simulation_takes_longer_than_without_a_codec(size, rate, transport, tmp_path):
    """Of a small model with running statistics, on links with a high latency."""
    model = "nn.Sequential(nn.Linear(4, 300), nn.BatchNorm1d(300), nn.Linear(300, 3))"
    (tmp_path / "normalised.py").write_text(TASK.replace("nn.Linear(4, 3)", model))
    links = {"uplink": rate, "downlink": rate, "latency": "10 ms", "transport": transport}
    changes = {"task": {"name": "normalised.py:blobs"}, "cluster": {"seconds_per_sample": "100 us", **links}}
    seconds = []
    for name, codecs in (("adaptive", [{"name": "adaptive"}]), ("none", [])):
        recipe = load(write_recipe(tmp_path, {**changes, "codec": codecs}))
        seconds.append(runs.simulate(recipe, size, tmp_path / name)["clock_seconds"])
    assert seconds[0] <= 1.01 * seconds[1]


@pytest.mark.integration
def test_one_key_switches_it_off(tmp_path):
    off = runs.simulate(adaptive(tmp_path, codec={**TWO, "enabled": False}), 2, tmp_path / "off")
    dense = runs.simulate(load(write_recipe(tmp_path, {"cluster": SLOW})), 2, tmp_path / "dense")
    assert {**off, "run": "", "wall_seconds": 0} == {**dense, "run": "", "wall_seconds": 0}
    assert codec_selection.KEY not in run_folder.read(tmp_path / "off")
    recipe = adaptive(tmp_path, codec={**TWO, "enabled": False})
    assert codec_selection.resolve_exchange(recipe, {}).codec == Identity()


@pytest.mark.integration
def test_a_resumed_run_keeps_its_choice(tmp_path):
    recipe = adaptive(tmp_path)
    whole = runs.simulate(recipe, 3, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(recipe, 3, tmp_path / "stopped", progress=stop_at(14))
    recorded = run_folder.read(tmp_path / "stopped")[codec_selection.KEY]
    resumed = runs.resume(tmp_path / "stopped")
    assert run_folder.read(tmp_path / "stopped")[codec_selection.KEY] == recorded
    assert resumed["parameters_sha256"] == whole["parameters_sha256"]
    assert metrics(tmp_path / "stopped") == metrics(tmp_path / "whole")


@pytest.mark.integration
def test_recorded_codec_choice_overrides_a_new_one(tmp_path):
    """A folder that says "dense" on a link for which nobody would choose it."""
    recipe = adaptive(tmp_path)
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(recipe, 2, tmp_path / "run", progress=stop_at(1))
    facts = Choice("dense", "direct", "somebody has said so").facts()
    run_folder.update(tmp_path / "run", {codec_selection.KEY: facts})
    resumed = runs.resume(tmp_path / "run")
    dense = runs.simulate(load(write_recipe(tmp_path, {"cluster": SLOW})), 2, tmp_path / "dense")
    assert resumed["parameters_sha256"] == dense["parameters_sha256"]
    exchange = codec_selection.resolve_exchange(recipe, {codec_selection.KEY: facts})
    assert (exchange.codec, exchange.collective) == (Identity(), direct)


@pytest.mark.slow
@pytest.mark.usefixtures("forked_workers")
@pytest.mark.processes
def test_real_workers_measure_once_and_a_resumed_run_keeps_the_choice(tmp_path, capfd):
    path = write_task(tmp_path, 12)
    path.write_text(path.read_text() + '\n[[codec]]\nname = "adaptive"\ncandidates = ["dense", "top_k 0.25"]\n')
    recipe = load(path)
    runs.processes(recipe, 2, tmp_path / "run")
    assert capfd.readouterr().err == f"{chosen(tmp_path / 'run')}\n"
    assert len(chosen(tmp_path / "run").rows) == 2
    other = "top_k 0.25" if chosen(tmp_path / "run").name == "dense" else "dense"
    again = run_folder.create(tmp_path / "again", recipe, "processes", 2, None, {})
    facts = Choice(other, "gather", "it was").facts()
    run_folder.update(again, {codec_selection.KEY: facts})
    resumed = runs.resume(again)
    assert capfd.readouterr().err == ""
    assert run_folder.read(again)[codec_selection.KEY] == facts
    codecs = [{"name": "error_feedback"}, {"name": "top_k", "ratio": 0.25}] if other != "dense" else []
    alone = runs.simulate(replace(recipe, tables={**recipe.tables, "codec": codecs}), 2, tmp_path / "alone")
    assert resumed["parameters_sha256"] == alone["parameters_sha256"]


@pytest.mark.integration
def test_codec_choice_survives_membership_changes(tmp_path):
    cluster = SLOW | {"event": [{"kind": "crash", "at": "20 ms", "ranks": [1]}], "detection": "50 ms"}
    result = runs.simulate(adaptive(tmp_path, cluster), 3, tmp_path / "run")
    assert result["epochs"] == 2
    assert chosen(tmp_path / "run").name == "top_k 0.01"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (
            {"ready": "parameter_server"},
            "`adaptive` needs a program with collective communication; `parameter_server` is peer-to-peer",
        ),
        (
            {"collective": {"name": "ring"}},
            "`adaptive` also chooses the collective, so the recipe can't set one\nhint: leave out [collective]",
        ),
        ({"codec": {**TWO, "candidates": ["tpo_k"]}}, "`adaptive` has no candidate `tpo_k`\nhint: did you mean"),
        ({"codec": {**TWO, "candidates": []}}, "adaptive has no candidates to choose from"),
        ({"codec": {**TWO, "fraction": 0.0}}, "[codec] `fraction`: input should be greater than 0"),
    ],
)
def test_invalid_settings_are_refused_before_the_folder_is_created(changes, message, tmp_path):
    with pytest.raises(QuorateError) as error:
        runs.simulate(adaptive(tmp_path, **changes), 3, tmp_path / "run")
    assert str(error.value).startswith(message)
    assert not (tmp_path / "run").exists()


def test_adaptive_is_refused_where_an_error_bound_is_needed(tmp_path):
    with pytest.raises(QuorateError, match="need a codec's error bound before the run"):
        adaptive(tmp_path, ready="gossip")
    assert Adaptive(enabled=False).bound(10) == 0


def test_adaptive_must_be_the_only_codec(tmp_path):
    for codecs in ([TWO, {"name": "top_k"}], [{"name": "error_feedback"}, TWO]):
        with pytest.raises(QuorateError, match="needs to be the only codec"):
            load(write_recipe(tmp_path, {"codec": codecs}))


def test_a_folder_without_a_choice_is_refused(tmp_path):
    with pytest.raises(RunError, match="lacks the codec"):
        codec_selection.resolve_exchange(adaptive(tmp_path), {})


def test_compute_time_in_the_choice_scales_with_the_period(tmp_path):
    found = {}
    for tau in (1, 50):
        recipe = adaptive(tmp_path, ready="local_sgd", period={"name": "every", "tau": tau})
        training = recipe.training(3, None)
        (choice,) = (
            Choice.from_facts(each) for each in codec_selection.choose_for_cluster(recipe, 3, training).values()
        )
        found[tau] = choice
    assert "32.0 µs of computation" in found[1].because
    assert "1.60 ms of computation" in found[50].because


@pytest.mark.integration
def test_the_table_marks_what_would_be_chosen(tmp_path):
    table = codec_selection.tabulate_choices(adaptive(tmp_path), 3)
    assert table is not None
    cells = [list(column.cells) for column in table.columns]
    assert cells[0] == ["dense", "top_k 0.01"]
    for column in cells[1:]:
        assert [cell.startswith("*") for cell in column].count(True) == 1
    assert codec_selection.tabulate_choices(load(write_recipe(tmp_path)), 3) is None


@pytest.mark.integration
def test_adaptive_codec_round_trips_through_toml(tmp_path):
    recipe = adaptive(tmp_path, codec={"name": "adaptive"})
    path = tmp_path / "again.toml"
    path.write_text(recipe.to_toml())
    assert load(path).exchange.codec == Exchange(Adaptive()).codec
    assert load(path).to_toml() == recipe.to_toml()
