"""Run by two ranks for test_same_on_all.py: their models and arguments differ."""

from __future__ import annotations

import pytest
from torch import nn

from quorate.core.errors import QuorateError
from quorate.engines.processes.process_group import group
from quorate.engines.processes.same_on_all import require_same
from quorate.loops.ddp.overlap import broadcast_model

if __name__ == "__main__":
    with group("cpu", 60) as node:
        for model in (nn.Linear(2, 2 + node.rank), nn.Linear(2, 2).double() if node.rank else nn.Linear(2, 2)):
            with pytest.raises(QuorateError, match="the model of rank 1 is not that of rank 0"):
                broadcast_model(model)
        with pytest.raises(QuorateError, match="the period of rank 1 is not that of rank 0"):
            require_same({"the codec": "top_k", "the period": str(node.rank)}, "")
        broadcast_model(nn.Linear(2, 2))
    print("refused")
