from __future__ import annotations

import pytest
import torch

from quorate.core import checkpoint
from quorate.core.errors import RunError
from quorate.engines.trace import Trace
from quorate.runs.recipe.recipe import load
from quorate.runs.resuming.lost_checkpoints import lost_writers, replace_lost
from tests.commands import write_task


def test_a_lost_rank_gets_a_survivors_state_without_its_residual(tmp_path, capsys):
    own = {"parameters": torch.ones(2), "exchange": {"residual": {"model": {"bias": torch.ones(2)}}}}
    for step in (2, 4):
        checkpoint.write(tmp_path / "checkpoints", step, 1, 2, {}, {1: own}, {"trace": Trace(2).state()})
    replace_lost(tmp_path, load(write_task(tmp_path, 8, "local_sgd")), 2, [0])
    saved = checkpoint.latest(tmp_path / "checkpoints", 2)
    assert saved.step == 4
    assert saved.own[0]["parameters"].tolist() == [1, 1]
    assert saved.own[0]["exchange"]["residual"]["model"]["bias"].tolist() == [0, 0]
    assert "continues as a copy of rank 1" in capsys.readouterr().err


def test_state_that_only_a_lost_machine_had_is_named(tmp_path):
    recipe, folder, value = load(write_task(tmp_path, 8, "gossip")), tmp_path / "run" / "checkpoints", torch.ones(2)
    for step in (2, 4):
        facts = {"trace": Trace(3).state()}
        checkpoint.write(folder, step, 1, 3, {"a": value}, {1: {"exchange": {"b": value}}}, facts, with_shared=True)
    assert lost_writers(checkpoint.files(folder, 3), 3) == [0, 2]
    with pytest.raises(RunError, match="lacks the checkpoints of ranks 0, 2 with their own `exchange`") as error:
        replace_lost(tmp_path / "run", recipe, 3, [0, 2])
    assert "torchrun --nnodes N --node-rank R --master-addr IP -m quorate resume" in str(error.value)
