"""Files of version 0.3 open whole today: killed runs, a queue with its sites, a sweep, and trained models.

`v0_3/make_samples.py` has made them with the code of that version. The keys in them were made for these tests only. The
runs of `own_parts.py` compute without rounding, so that their results are bit-identical on every machine.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import quorate
from quorate.analyses.experiments.trials import TRIALS
from quorate.core.errors import QuorateWarning
from quorate.core.version import VERSION
from quorate.runs import run, run_folder
from quorate.runs.recipe.recipe import load
from quorate.sites.home.site import Site
from quorate.sites.queue.entries import Queue
from quorate.sites.queue.recipes import load_queued_recipe
from tests.commands import call, result

SAMPLES = Path(__file__).parent / "v0_3"
EXPECTED = json.loads((SAMPLES / "expected.json").read_text())
HASHES = EXPECTED["parameters_sha256"]

pytestmark = pytest.mark.usefixtures("samples")


@pytest.fixture(autouse=True)
def without_shared_data(monkeypatch):
    monkeypatch.delenv("QUORATE_DATA", raising=False)  # it overrides the folder that a run began with


def read_lines(path):
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def read_wall_times(folder):
    """Return when each step was recorded; a run that begins anew has other times."""
    return [line["wall_seconds"] for line in read_lines(Path(folder, "metrics.jsonl"))]


@pytest.mark.integration
@pytest.mark.parametrize(
    "name",
    [
        "simulator",
        pytest.param("processes", marks=pytest.mark.processes),
        pytest.param("elastic", marks=[pytest.mark.processes, pytest.mark.torchft]),
    ],
)
def test_a_killed_run_is_resumed_from_its_checkpoint_to_the_bits_of_0_3(name):
    assert run_folder.read(Path(name))["status"] == "running"
    before = read_wall_times(name)
    assert run.resume(Path(name))["parameters_sha256"] == HASHES[name]
    assert read_wall_times(name)[:8] == before[:8]


@pytest.mark.processes
@pytest.mark.parametrize("name", ["federated", "relayed"])
def test_a_killed_federation_of_either_kind_is_resumed_by_the_same_commands(name, script):
    assert run_folder.read(Path(name, "run"))["status"] == "running"
    before = read_wall_times(f"{name}/run")
    script.run_federation(name)
    assert run_folder.recorded_result(Path(name, "run"))["parameters_sha256"] == HASHES[name]
    assert read_wall_times(f"{name}/run")[:2] == before[:2]


@pytest.mark.integration
@pytest.mark.parametrize("name", ["simulator", "federated", "relayed"])
def test_a_recipe_written_for_0_3_gives_the_same_bits(name):
    recipe = load(Path("recipes", f"{name}.toml"))
    assert run.simulate(recipe, recipe.workers, Path("again"))["parameters_sha256"] == HASHES[name]


@pytest.mark.integration
def test_a_queue_and_a_site_show_all_that_happened(monkeypatch, capsys):
    assert call(monkeypatch, "federation", "queue", "queue", "--json") == 0
    shown = result(capsys.readouterr().out)
    states = {"interrupted": "running", "waiting": "waiting", "undisturbed": "finished", "finished": "finished"}
    assert {each["name"]: each["state"] for each in shown["trainings"]} == states
    assert [each["name"] for each in shown["sites"]] == ["north", "south"]
    assert shown["events"] == read_lines("queue/events.jsonl")

    assert call(monkeypatch, "federation", "log", "north-home", "--last", 0, "--json") == 0
    texts = [json.loads(line)["text"] for line in capsys.readouterr().out.splitlines()]
    assert texts == [each["text"] for each in read_lines("north-home/events.jsonl")]
    site = Site(Path("north-home"))
    assert {each.name for each in site.trainings()} == states.keys()
    for training in site.trainings():
        stored = json.loads(Path(f"north-home/trainings/{training.id}.json").read_text())
        assert training.model_dump(mode="json").items() >= stored.items()
    assert site.spent_epsilon().total == EXPECTED["spent"]


def test_a_recipe_that_waits_in_a_queue_keeps_its_old_keys():
    path = Path("queue/waiting.toml")
    path.write_text(path.read_text() + "\n[simulator]\nparanoid = true\n")
    assert load_queued_recipe(path, "waiting", 2).simulator.check_aliasing


@pytest.mark.integration
def test_the_officer_gets_reports_on_a_training_and_a_year(script, monkeypatch):
    assert call(monkeypatch, "federation", "report", "north-home", "--training", "finished", "--out", "one.html") == 0
    (messages,) = Path("north-home/reports").glob("finished-*-messages.csv")
    assert script.read_csv("one-messages.csv") == script.read_csv(messages)
    page = Path("one.html").read_text(encoding="utf-8")
    for text in ("A Hospital", "Zoë Doe", "readmission", "stays.csv", "Epsilon is at most 20"):
        assert text in page

    sent = read_lines("north-home/sent.jsonl")
    assert (
        call(monkeypatch, "federation", "report", "north-home", "--year", sent[0]["time"][:4], "--out", "y.html") == 0
    )
    assert [row[5] for row in script.read_csv("y-messages.csv")[1:]] == [each["sha256"] for each in sent]


@pytest.mark.promise
@pytest.mark.processes
def test_a_queue_continues_with_its_sites_and_charges_the_ledgers_of_before(script):
    logs = [Path("queue/events.jsonl"), Path("identities/privacy.jsonl")]
    logs += [Path("north-home", name) for name in ("events.jsonl", "sent.jsonl", "privacy.jsonl")]
    before = {path: path.read_text() for path in logs}
    queue, site = Queue(Path("queue")), Site(Path("north-home"))
    known, rounds = [each.id for each in site.trainings()], read_lines(queue.run("interrupted") / "rounds.jsonl")
    script.continue_queue()

    assert [each.state for each in queue.entries()] == ["finished"] * 4
    assert [(each.id, each.state) for each in site.trainings()] == [(id, "ended") for id in known]
    assert run_folder.recorded_result(queue.run("interrupted"))["parameters_sha256"] == HASHES["queue"]
    assert read_lines(queue.run("interrupted") / "rounds.jsonl")[:2] == rounds[:2]
    for path, text in before.items():
        assert path.read_text().startswith(text), path
        assert path.read_text() != text, path
    first, both = (EXPECTED["metrics"][name]["example_epsilon"] for name in ("finished", "waiting"))
    assert first < both == pytest.approx(run_folder.recorded_result(queue.run("waiting"))["metrics"]["example_epsilon"])


@pytest.mark.integration
def test_a_repeated_sweep_says_why_it_does_not_reuse_its_trials_and_leaves_them_as_they_are(script, monkeypatch):
    def read_files():
        return {path: path.read_bytes() for name in before for path in (TRIALS / name).rglob("*") if path.is_file()}

    before = script.read_trials()
    files = read_files()
    with pytest.warns(QuorateWarning, match=f"has 3 runs of Quorate {EXPECTED['quorate']}. They are not reused: "):
        assert call(monkeypatch, *script.SWEEP.split()) == 0
    assert read_files() == files
    new = [facts for name, facts in script.read_trials().items() if name not in before]
    assert {facts["quorate"] for facts in new} == {VERSION}
    assert sorted(facts["result"]["parameters_sha256"] for facts in new) == sorted(EXPECTED["trials"].values())


@pytest.mark.integration
def test_the_finished_and_interrupted_trials_of_a_sweep_can_be_resumed_loaded_and_reported(script, monkeypatch):
    for name in script.read_trials():
        assert call(monkeypatch, "resume", TRIALS / name) == 0
        assert quorate.load(TRIALS / name).result["parameters_sha256"] == EXPECTED["trials"][name]
        assert call(monkeypatch, "report", TRIALS / name) == 0


@pytest.mark.integration
def test_a_model_of_a_table_predicts_the_same_for_new_rows(script, monkeypatch):
    def parse(cell):
        try:
            return float(cell)
        except ValueError:
            return cell

    assert call(monkeypatch, "predict", "table", "new.csv", "--out", "predicted.csv") == 0
    for row, expected in zip(script.read_csv("predicted.csv"), EXPECTED["predicted"], strict=True):
        assert list(map(parse, row)) == pytest.approx(list(map(parse, expected)), abs=2e-4)


@pytest.mark.integration
def test_a_language_model_writes_the_same_text(monkeypatch, capsys):
    words = ("--temperature", 0, "--max-tokens", 24, "--json")
    assert call(monkeypatch, "generate", "language_model", "one", *words) == 0
    assert result(capsys.readouterr().out)["texts"] == EXPECTED["texts"]


@pytest.mark.integration
@pytest.mark.parametrize("name", ["table", "language_model"])
def test_a_finished_run_keeps_its_result_and_is_reported(name, monkeypatch):
    assert run.resume(Path(name))["parameters_sha256"] == HASHES[name]
    assert call(monkeypatch, "report", name) == 0
    assert "synchronous_sgd with 2 workers" in Path(name, "report.html").read_text()
