from __future__ import annotations

from types import SimpleNamespace

import pytest

from quorate.runs.own_loop._federation.link import Offer
from quorate.runs.own_loop._federation.messages import Instruction
from quorate.runs.own_loop._federation.model_parts import ModelParts
from quorate.runs.own_loop._federation.setup import Settings
from quorate.runs.own_loop._federation.worker import Worker
from tests.runs.own_loop.federation.machines import create


@pytest.mark.parametrize(("version", "step"), [(1, 19), (4, 40)])
def test_a_late_worker_does_not_overtake_the_run(version, step):
    model, optimizer = create()
    parts = ModelParts(model, [optimizer], Settings(period=10))
    offers = [Offer("", each, parts.read(), Instruction(process=1, nonce=1, step=10 * each)) for each in (version, 0)]
    link = SimpleNamespace(
        take_offer=lambda waits: offers.pop() if waits else None, is_called=lambda _: False, answer=lambda *_: None
    )
    worker = Worker(parts, link, dict)
    for _ in range(19):
        worker.finish_step()
    assert worker.step == step
