"""Each rule gives the model of a plain PyTorch loop, through a server as between workers."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn

import quorate
from quorate.exchange.encoding import _cpu_kernels
from quorate.exchange.exchange import Exchange
from quorate.programs.diloco import diloco
from quorate.programs.local_sgd import local_sgd
from quorate.programs.server_rounds import server_rounds
from quorate.programs.streaming_sgd import streaming_sgd
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.every import every
from tests import tiny
from tests.runs.own_loop.federation import machines
from tests.runs.own_loop.federation.machines import compute_loss, make_batch, require_same
from tests.runs.own_loop.federation.scripts import create_plain, flatten, train, train_by_hand

NESTEROV = {"lr": 0.7, "momentum": 0.9, "nesterov": True}
RULES = {
    "local_sgd": ("local_sgd", {"period": 3, "overlap": 2}, {"fragments": 1}),
    "diloco": ("diloco", {"period": 3, "overlap": 2}, {"fragments": 1, "outer": NESTEROV}),
    "diloco, blended": (
        "diloco",
        {"period": 3, "overlap": 2, "merge": "blend", "keep": 0.25},
        {"fragments": 1, "outer": NESTEROV},
    ),
    "diloco in fragments": ("diloco", {"period": 2, "overlap": 3, "fragments": 3}, {"outer": NESTEROV}),
    "streaming_sgd": ("streaming_sgd", {"fragments": 3, "overlap": 2}, {"period": 1, "first": 1}),
    "lookahead": (
        "streaming_sgd",
        {"fragments": 2, "overlap": 1, "lookahead": 1},
        {"period": 1, "first": 1, "stretch": 1.5},
    ),
}


@pytest.mark.parametrize("steps", [12, 13])
@pytest.mark.parametrize("rule", RULES)
def test_a_federation_equals_a_plain_loop(world, rule, steps):
    program, settings, by_hand = RULES[rule]
    for number in range(2):
        own = {"count": steps, "seconds": 0.1 + 0.07 * number, "create": create_plain, "latency": 0.03}
        world.start(train, number, program=program, steps=steps, workers=2, codec="identity", **own, **settings)
    states = world.run()
    require_same(states)
    shared = {name: value for name, value in settings.items() if name not in ("merge", "lookahead")}
    torch.testing.assert_close(flatten(states[0]), train_by_hand(2, steps, **shared, **by_hand), rtol=0, atol=1e-12)


def make_normalized():
    return nn.Sequential(nn.BatchNorm1d(6, dtype=torch.float64), tiny.mlp(torch.float64))


@pytest.mark.parametrize("rule", RULES)
def test_a_server_gives_the_model_of_the_program_between_workers(rule):
    name, settings, _ = RULES[rule]
    made = tiny.training(tiny.classes(make_normalized, dtype=torch.float64), 2)
    common = {"training": made, "exchange": Exchange(), "optimizer": Optimizer("adam", {"lr": 0.05}), "steps": 13}
    through_server = tiny.simulate(partial(server_rounds, rule=name, **common, **settings), 3, check_aliasing=True)
    own = dict(settings)
    if "period" in own:
        own["period"] = partial(every, tau=own["period"])
    if name == "diloco":
        own.setdefault("merge", "keep_progress")
    program = {"diloco": diloco, "local_sgd": local_sgd, "streaming_sgd": streaming_sgd}[name]
    between_workers = tiny.simulate(partial(program, **common, **own), 2, check_aliasing=True)
    for each in through_server:
        trained = slice(-made.layout.buffers)
        torch.testing.assert_close(each[trained], between_workers[0][trained], rtol=0, atol=1e-12)


@pytest.mark.parametrize(("count", "steps"), [(10, None), (8, None), (100, 10)])
def test_running_statistics_and_an_incomplete_period_are_averaged(world, count, steps):
    for number in range(3):
        world.start(train, number, count=count, steps=steps, workers=3, period=4, overlap=0, codec="identity")
    require_same(world.run(), machines.train_by_hand(3, steps or count, 4))


@pytest.mark.parametrize(
    ("program", "settings"),
    [
        ("auto", {}),
        ("streaming_sgd", {"codec": {"name": "random_k", "ratio": 0.5}, "downlink": "int8"}),
        ("diloco", {"codec": {"name": "top_k", "ratio": 0.5}, "period": 4, "outer_optimizer": "sgd"}),
    ],
)
def test_codecs_leave_the_same_trained_model_everywhere(world, program, settings):
    create = partial(machines.create, torch.float32)
    for number in range(2):
        world.start(train, number, program=program, count=40, steps=40, workers=2, create=create, **settings)
    states = world.run()
    require_same(states)
    assert not any("whole model" in line for each in world.machines for line in each.lines)
    model, _ = create()
    x = torch.cat([make_batch(9, step) for step in range(20)])
    before = compute_loss(model, x)
    model.load_state_dict(states[0])
    assert compute_loss(model, x) < 0.9 * before
    assert states[0]["1.num_batches_tracked"] >= 31


@pytest.mark.parametrize("kernels", [False, True])
def test_a_compressed_stream_equals_a_plain_loop_with_feedback_both_ways(world, monkeypatch, kernels):
    def round_to_int8(x):
        return torch.cat([(each / step).round() * step for each in x.split(16) for step in [each.abs().max() / 127]])

    def script(machine, **settings):
        model = nn.Linear(64, 1, bias=False)
        optimizer = torch.optim.SGD([nn.init.zeros_(model.weight)], 1.0)
        with quorate.distributed(model, optimizer, "streaming_sgd", codec=codec, **own, **settings):
            for step in range(6):
                machine.sleep(0.1)
                model.weight.grad = -changes[step, machine.number][None]
                optimizer.step()
        return model.weight.detach()[0]

    monkeypatch.setattr(_cpu_kernels, "_loops", _cpu_kernels._import_loops() if kernels else None)
    changes = tiny.randn(6, 2, 64)
    codec = {"name": "int8", "block": 16}
    own = {"steps": 6, "workers": 2, "fragments": 1, "overlap": 1}
    exact, common, local = torch.zeros(64), torch.zeros(64), torch.zeros(2, 64)
    for step in range(6):
        local += changes[step]
        sent = torch.stack([round_to_int8(each - common) for each in local])
        exact += sent.mean(0)
        answer = round_to_int8(exact - common)
        common += answer
        local += answer - sent
    for number in range(2):
        world.start(script, number)
    for each in world.run():
        torch.testing.assert_close(each, common, rtol=0, atol=1e-5)
