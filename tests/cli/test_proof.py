from __future__ import annotations

import json
import shutil

import pytest

from tests.commands import RECIPES, call, refusal, write_recipe

EXAMPLE = RECIPES.parent / "examples" / "proof.py"


@pytest.fixture(scope="module")
def proven(tmp_path_factory):
    """A recipe, a key and the run that was proven with them."""
    folder = tmp_path_factory.mktemp("proven")
    with pytest.MonkeyPatch.context() as patch:
        recipe, key = write_recipe(folder), folder / "worker.key"
        assert call(patch, "proof", "key", key) == 0
        words = ("--key", key, "--nonce", "ab12", "--every", 5, "--simulate", 2, "--out", folder / "run")
        assert call(patch, "proof", "record", recipe, *words) == 0
    return folder


@pytest.mark.slow
def test_an_interrupted_recording_names_the_commands_that_complete_the_proof(proven, monkeypatch, capsys, tmp_path):
    def interrupted(folder, *_):
        raise KeyboardInterrupt

    run, key = tmp_path / "run", proven / "worker.key"
    with monkeypatch.context() as patch:
        patch.setattr("quorate.runs.recorder.RunRecorder.finish", interrupted)
        words = ("--key", key, "--every", 5, "--simulate", 2, "--out", run)
        assert call(patch, "proof", "record", proven / "first_run.toml", *words) == 130
    continuing = f"to continue: quorate resume {run}\nthen:        quorate proof sign {run} --key {key}\nstopped\n"
    assert capsys.readouterr().err == continuing
    assert call(monkeypatch, "resume", run) == 0
    assert call(monkeypatch, "proof", "sign", run, "--key", key) == 0
    assert (run / "proof" / "claim.json").exists()


@pytest.mark.integration
def test_a_proof_is_shown_and_accepted(proven, monkeypatch, capsys):
    recipe, proof = proven / "first_run.toml", proven / "run" / "proof"
    assert call(monkeypatch, "proof", "show", proof) == 0
    shown = capsys.readouterr().out
    assert "signature valid" in shown
    assert "20 steps on" in shown
    assert call(monkeypatch, "proof", "verify", proof, recipe, "--nonce", "ab12", "--size", 2) == 0
    output = capsys.readouterr().out
    assert "equal bits" not in output
    assert "accepted: 4 of 4 segments, 100.0% of the training, recomputed and compared bit by bit" in output


@pytest.mark.integration
def test_another_training_is_refused_with_the_reason(proven, monkeypatch, capsys, tmp_path):
    proof = proven / "run" / "proof"
    assert call(monkeypatch, "proof", "verify", proof, proven / "first_run.toml", "--size", 2, "--nonce", "0f") == 1
    assert "INVALID: it has another nonce" in capsys.readouterr().out
    other = write_recipe(tmp_path, {"optimizer": {"name": "sgd", "lr": 0.7}})
    assert call(monkeypatch, "proof", "verify", proof, other, "--nonce", "ab12", "--size", 2, "--json") == 1
    wrong = json.loads(capsys.readouterr().out)["wrong"]
    assert wrong == ['`optimizer` is {"name": "sgd", "lr": 0.2, "momentum": 0.9}, not {"name": "sgd", "lr": 0.7}']


@pytest.mark.integration
def test_a_run_s_model_that_is_not_the_proven_one_is_refused(proven, monkeypatch, capsys, tmp_path):
    shutil.copytree(proven / "run", tmp_path / "run")
    model = tmp_path / "run" / "parameters.safetensors"
    content = bytearray(model.read_bytes())
    content[-1] ^= 1
    model.write_bytes(content)
    words = (tmp_path / "run" / "proof", proven / "first_run.toml", "--nonce", "ab12", "--size", 2)
    assert call(monkeypatch, "proof", "verify", *words) == 1
    assert "parameters.safetensors` is not the proven one" in capsys.readouterr().out.replace("\n", "")


@pytest.mark.integration
def test_a_response_to_a_challenge_is_verified_elsewhere(proven, monkeypatch, capsys, tmp_path):
    recipe, proof, ask = proven / "first_run.toml", proven / "run" / "proof", tmp_path / "challenge.json"
    shutil.copy(proof / "claim.json", tmp_path)
    claim = tmp_path / "claim.json"
    assert call(monkeypatch, "proof", "challenge", claim, "--out", ask, "--sealed", "--forged", 0.9) == 0
    assert call(monkeypatch, "proof", "open", proof, ask, recipe, "--size", 2, "--out", tmp_path / "answer") == 0
    words = ("--size", 2, "--nonce", "ab12", "--claim", claim, "--challenge", ask)
    assert (
        call(monkeypatch, "proof", "verify", tmp_path / "answer", recipe, *words, "--key", ask.with_suffix(".key")) == 0
    )
    assert "accepted: 2 of 4 segments" in capsys.readouterr().out
    assert "--claim --challenge" in refusal(monkeypatch, capsys, "proof", "verify", proof, recipe, "--claim", claim)


@pytest.mark.integration
def test_two_proofs_are_compared(proven, monkeypatch, capsys):
    proof = proven / "run" / "proof"
    assert call(monkeypatch, "proof", "dispute", proof, proof, proven / "first_run.toml", "--size", 2) == 0
    assert "the results are equal" in capsys.readouterr().out


@pytest.mark.integration
def test_a_tolerance_is_measured_and_written(monkeypatch, capsys, tmp_path):
    out = tmp_path / "tolerance.json"
    assert call(monkeypatch, "proof", "calibrate", f"{EXAMPLE}:agreed", "--every", 2, "--parts", 2, "--out", out) == 0
    assert json.loads(out.read_text())["parts"] == 2
    assert "with other seeds" in capsys.readouterr().out


@pytest.mark.integration
def test_a_folder_without_a_proof_is_refused_with_the_right_one(proven, monkeypatch, capsys, tmp_path):
    recipe, run = proven / "first_run.toml", proven / "run"
    said = refusal(monkeypatch, capsys, "proof", "verify", run, recipe)
    assert "has no `claim.json`, so it is not a finished proof" in said.replace("\n", " ")
    assert f"hint: {run / 'proof'}" in said
    (tmp_path / "answer.json").write_text("{}")
    assert "--claim --challenge" in refusal(monkeypatch, capsys, "proof", "verify", tmp_path, recipe)
    assert "is finished and signed" in refusal(
        monkeypatch, capsys, "proof", "sign", run, "--key", proven / "worker.key"
    )


@pytest.mark.integration
def test_proofs_of_another_training_are_refused(proven, monkeypatch, capsys, tmp_path):
    proof, other = proven / "run" / "proof", write_recipe(tmp_path, {"optimizer": {"name": "sgd", "lr": 0.7}})
    assert call(monkeypatch, "proof", "challenge", proof, "--out", tmp_path / "ask.json") == 0
    for words in (("open", proof, tmp_path / "ask.json", other), ("dispute", proof, proof, other)):
        assert "the proof is of another training: `optimizer` is" in refusal(
            monkeypatch, capsys, "proof", *words, "--size", 2
        )


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (("show", "nowhere"), "there is no file `nowhere`"),
        (("verify", "nowhere", EXAMPLE), f"hint: {EXAMPLE}:agreed"),
        (("verify", "nowhere", f"{EXAMPLE}:setup"), "returns tuple, not a `quorate.proofs.loop.Loop`"),
        (("verify", "nowhere", f"{EXAMPLE}:agreed", "--worker", "me"), "there is no file `nowhere`"),
        (("record", RECIPES / "first_run.toml", "--key", "no.key"), "there is no file `no.key`"),
    ],
)
def test_mistakes_are_named(words, says, monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    assert says in refusal(monkeypatch, capsys, "proof", *words)
