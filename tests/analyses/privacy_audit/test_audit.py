"""An audit finds what a recipe reveals, proposes changes that help, and continues after an interruption."""

from __future__ import annotations

import json

import pytest
from typer.testing import CliRunner

import quorate
from quorate.analyses.privacy_audit import audit as auditing
from quorate.analyses.privacy_audit import comparison
from quorate.cli.commands import application
from quorate.core.errors import RunError
from tests.federated_runs import write_federated

SMALL = {"program": {"rounds": 2, "epochs": 1}}


@pytest.fixture
def recipe(tmp_path, monkeypatch):
    """A recipe, and attacks of one step."""
    monkeypatch.setattr("quorate.analyses.privacy_audit.attacks._STEPS", 1)
    monkeypatch.setattr("quorate.analyses.privacy_audit.attacks._SHADOWS", 8)
    return write_federated(tmp_path, SMALL)


def command(*words):
    found = CliRunner().invoke(application(), ["audit", *map(str, words)], catch_exceptions=False)
    assert found.exit_code == 0
    return found.stdout


@pytest.mark.slow
def test_the_command_shows_what_the_server_learns_and_that_the_changed_recipe_hides_it(recipe, tmp_path):
    out = tmp_path / "out"
    printed = json.loads(command(recipe, "--out", out, "--compare", "--json").splitlines()[-1])

    def image(found):
        return max(
            (each for each in found["findings"] if each["party"] == "server" and each["measure"] == "PSNR, dB"),
            key=lambda each: each["value"],
        )

    assert image(printed)["value"] > 50
    assert image(printed)["leaks"]
    assert not image(printed["changed"])["leaks"]
    assert "secure_aggregation = true" in printed["advice"]
    page = (out / "audit.html").read_text()
    assert "data:image/png;base64," in page
    assert "secure_aggregation = true" in page
    again = command(recipe, "--out", out)
    assert "this recipe: server learns" in again


@pytest.mark.slow
def test_an_interrupted_audit_does_only_the_missing_parts(recipe, tmp_path, monkeypatch):
    subject, done = comparison.load_subject(recipe, None, None), []

    def interrupted(played, progress):
        raise KeyboardInterrupt

    parts = dict.fromkeys(auditing.PARTS, lambda played, progress: done.append(played.rounds) or [])
    monkeypatch.setattr(auditing, "PARTS", {**parts, "model": interrupted})
    with pytest.raises(KeyboardInterrupt):
        comparison.run(subject, tmp_path / "out", False, lambda share: None)
    assert done == [2] * (len(parts) - 1)
    monkeypatch.setattr(auditing, "PARTS", parts)
    shares = []
    comparison.run(subject, tmp_path / "out", False, shares.append)
    assert done == [2] * len(parts)
    assert shares == sorted(shares)
    assert shares[-1] == 1
    comparison.run(subject, tmp_path / "out", False, shares.append, fresh=True)
    assert done == [2] * 2 * len(parts)


@pytest.mark.slow
def test_reused_attacks_are_reported_in_a_note(recipe, tmp_path, monkeypatch):
    subject, out = comparison.load_subject(recipe, None, None), tmp_path / "out"
    before = comparison.run(subject, out, False, lambda share: None)
    file = out / auditing.FILE
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    file.write_text("".join(f"{json.dumps(line)}\n" for line in lines if line["part"] != "bounds"))
    monkeypatch.setattr(auditing, "PARTS", dict.fromkeys(auditing.PARTS))  # none of them is run again
    again = comparison.run(subject, out, False, lambda share: None)
    assert again.audits == before.audits
    assert (before.as_json()["reused"], again.as_json()["reused"]) == (0, len(auditing.PARTS))
    assert again.notes[-1].startswith(f"reused {len(auditing.PARTS)} attacks from")


@pytest.mark.integration
def test_a_finished_run_is_audited_with_its_own_model(recipe, tmp_path, monkeypatch, without_reports):
    run, seen = quorate.run(recipe, out=tmp_path / "run"), []
    monkeypatch.setattr(auditing, "PARTS", {"model": lambda played, progress: seen.append(played.parameters) or []})
    subject = comparison.load_subject(tmp_path / "run", None, None)
    found = comparison.run(subject, tmp_path / "out", False, lambda share: None)
    assert found.audits[0].facts["accuracy"] == pytest.approx(run.result["accuracy"])
    with pytest.raises(RunError, match="whose seed is 0"):
        comparison.load_subject(tmp_path / "run", 1, None)


def test_a_folder_without_a_run_is_refused(tmp_path):
    with pytest.raises(RunError, match="not a run folder"):
        comparison.load_subject(tmp_path, None, None)
