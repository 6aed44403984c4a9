"""A user's program resumes with the result of an uninterrupted run, or is refused."""

import pytest

from quorate.runs import run_folder
from tests.commands import call, refusal
from tests.runs.resuming.own_programs import write_momentum_recipe

pytestmark = [
    pytest.mark.integration,
    pytest.mark.parametrize("flags", [(), pytest.param(("--workers", 2), marks=pytest.mark.processes)]),
]


def interrupt(folder, monkeypatch, capfd, is_own, flags):
    recipe = write_momentum_recipe(folder, is_own, self_check={"enabled": is_own})  # which would find the mistake
    assert "the machine has failed" in refusal(monkeypatch, capfd, "run", recipe, "--out", folder / "run", *flags)
    (folder / "fail").unlink()
    return recipe


@pytest.mark.slow
def test_a_correct_program_resumes_bitwise(tmp_path, monkeypatch, capfd, flags):
    recipe = interrupt(tmp_path, monkeypatch, capfd, True, flags)
    assert call(monkeypatch, "resume", tmp_path / "run") == 0
    assert "only the state that your program has committed" in capfd.readouterr().err
    assert call(monkeypatch, "run", recipe, "--out", tmp_path / "whole") == 0
    resumed, whole = (run_folder.recorded_result(tmp_path / name) for name in ("run", "whole"))
    assert resumed["parameters_sha256"] == whole["parameters_sha256"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the program commits")
def test_differing_shared_state_is_refused_until_it_is_accepted(tmp_path, monkeypatch, capfd, flags):
    interrupt(tmp_path, monkeypatch, capfd, False, flags)
    message = refusal(monkeypatch, capfd, "resume", tmp_path / "run")
    assert "commits `momentum` as shared" in message
    assert "QUORATE_ACCEPT_SHARED_STATE=1" in message
    monkeypatch.setenv("QUORATE_ACCEPT_SHARED_STATE", "1")
    assert call(monkeypatch, "resume", tmp_path / "run") == 0
