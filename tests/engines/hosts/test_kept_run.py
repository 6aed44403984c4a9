from __future__ import annotations

import pytest

from quorate.engines.hosts.kept_run import KeptRun


@pytest.fixture
def kept(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    kept = KeptRun("run-1")
    (kept.run / "checkpoints").mkdir(parents=True)
    (kept.run / "run.json").write_text('{"result": null}')
    return kept


def test_a_run_is_kept_while_it_runs_or_has_a_checkpoint(kept):
    with kept.lock_worker(1):
        kept.note_worker(1, "process 7")
        kept.remove_if_empty()
        assert kept.describe() == {
            "folder": str(kept.folder),
            "runs": ["run-1"],
            "finished": False,
            "running": ["process 7"],
        }
    checkpoint = kept.run / "checkpoints" / "step-00000001.1-of-2.safetensors"
    checkpoint.touch()
    kept.remove_if_empty()
    checkpoint.unlink()
    kept.remove_if_empty()
    assert not kept.folder.exists()


def test_only_copy_of_a_model_shard_is_not_removed(kept):
    own = kept.run / "parameters-00001.safetensors"
    own.touch()
    assert kept.remove(["parameters.safetensors"]) == [str(own)]
    assert own.exists()
    assert kept.remove([own.name]) == []
    assert not kept.folder.exists()


@pytest.mark.parametrize("name", ["", "..", "a/b", "/a"])
def test_run_name_cannot_be_a_path(name):
    with pytest.raises(ValueError, match="not a valid run name"):
        KeptRun(name)
