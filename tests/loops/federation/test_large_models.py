"""What keeps the rounds of a large model cheap, with small limits in place of its size."""

from __future__ import annotations

import pytest
import torch

from quorate.exchange.encoding import cpu_kernels
from quorate.programs.rounds import coding, history
from tests.loops.federation.machines import create, require_same
from tests.loops.federation.scripts import count_up, train
from tests.loops.federation.virtual import World


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"codec": {"name": "int8", "block": 8}, "outer_optimizer": "adam"},
        {"codec": {"name": "int2", "block": 16}, "downlink": {"name": "int4", "block": 24}, "fragments": 2},
        {"codec": {"name": "int4", "block": 8}, "merge": "blend"},
    ],
)
def test_buckets_and_compiled_kernels_change_no_bit_of_diloco(monkeypatch, settings):
    def run():
        world = World(monkeypatch)
        for number in range(2):
            own = {"period": 3, "overlap": 1, "workers": 2, "create": lambda: create(torch.float32, 32)}
            world.start(train, number, **own, **settings)
        return world.run(), len(world.server._coding.get_fragment(0, is_up=True).buckets)

    monkeypatch.setattr(cpu_kernels, "_loops", None)
    whole, buckets = run()
    assert buckets == 1
    monkeypatch.setattr(coding, "BUCKET", 50)
    monkeypatch.setattr("quorate.loops.script.model_views._LONG", 32)
    cpu_kernels.load()
    divided, buckets = run()
    assert buckets > 2
    require_same([*whole, *divided])


@pytest.mark.integration
def test_the_server_keeps_only_the_large_results_that_a_present_worker_needs(world, monkeypatch):
    monkeypatch.setattr(history, "_MOST_SPARE_BYTES", 0)
    kept = []
    world.at(3.0, lambda: kept.append(len(world.server._history._entries)))
    settings = {"program": "local_sgd", "period": 4, "count": 40, "workers": 2}
    workers = [world.start(count_up, number, **settings) for number in range(2)]
    world.run()
    assert kept == [1]
    assert not any("parameters" in packet.tensors for each in workers for packet in each.received)


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "fewest", "most"), [(0.0, 1, 3), (1.0, 12, 32)])
def test_auto_sends_no_more_than_the_server_computes(world, seconds, fewest, most):
    def report_work():
        if world.server is not None and world.server.has_model:
            pace = world.server.record.pace
            world.server.note_work(seconds / pace.fragments, pace)
        world.after(0.1, report_work)

    world.at(0.0, report_work)
    for number in range(2):
        world.start(count_up, number, program="auto", count=60, steps=60, workers=2, copies=8)
    world.run()
    assert fewest <= world.rounds[-2].pace.cycle <= most
