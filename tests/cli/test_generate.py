import json

import pytest

import quorate
from tests.commands import call, refusal
from tests.tasks.language.models import trained


@pytest.mark.integration
def test_prompts_are_continued_without_the_texts_of_the_training(monkeypatch, capsys, tmp_path):
    run = trained(tmp_path)
    (tmp_path / "a.txt").unlink()
    capsys.readouterr()
    assert call(monkeypatch, "generate", run, "Once", "Then", "--max-tokens", 5) == 0
    out, err = capsys.readouterr()
    assert out.startswith("Once")
    assert "\nThen" in out
    assert "tokens/s" in err
    assert call(monkeypatch, "generate", run, "--chat", "Hello", "x" * 99, "--max-tokens", 3, "--json") == 0
    out, err = capsys.readouterr()
    assert [each["prompt"] for each in json.loads(out)["texts"]] == ["Hello", "x" * 99]
    assert "sees only the last of" in err


@pytest.mark.integration
def test_generate_refuses_a_run_without_a_language_model(monkeypatch, capsys, tmp_path):
    run = quorate.run("first_run", program={"name": "synchronous_sgd", "steps": 2}, out=tmp_path / "run").folder
    assert "trained `digits`, which does not generate text" in refusal(monkeypatch, capsys, "generate", run, "Once")
