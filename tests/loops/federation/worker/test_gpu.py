from __future__ import annotations

from types import SimpleNamespace

import torch

from quorate.loops.federation.worker.gpu import WorkerGpu


def test_masked_changes_stay_on_the_host():
    moves = []
    lines = []
    method = SimpleNamespace(summed=3, may_code_on_gpu=True)
    WorkerGpu(torch.device("cuda"), False).take_over(SimpleNamespace(use_gpu=moves.append), method, True, lines.append)
    assert not moves
    assert "masked on the host" in lines[0]
