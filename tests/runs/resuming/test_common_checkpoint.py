from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from torch.distributed import HashStore

from quorate.core import checkpoint
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import load
from quorate.runs.resuming.common_checkpoint import common_checkpoint
from tests.commands import write_task


@pytest.fixture
def group(monkeypatch):
    """A process group of one."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo", store=HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.mark.usefixtures("group")
def test_a_run_resumes_from_the_last_common_checkpoint(tmp_path):
    recipe = load(write_task(tmp_path, 12))
    run = run_folder.create(tmp_path / "run", recipe, "processes", 1, None, {})
    assert common_checkpoint(run, recipe, 0, 1) is None
    for step in (4, 8, 12):
        value = torch.tensor([float(step)])
        checkpoint.write(run / "checkpoints", step, 0, 1, {"a": {"b": value}}, {0: {"c": value}}, {"step": step})
    found = common_checkpoint(run, recipe, 0, 1)
    assert found is not None
    assert (found.step, float(found.shared["a"]["b"]), float(found.own[0]["c"])) == (12, 12.0, 12.0)
    assert found.facts == [{"step": 12}]
