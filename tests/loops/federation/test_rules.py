"""Each rule gives the model of a plain PyTorch loop, through a server as between workers."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn

import quorate
from quorate.exchange.encoding import cpu_kernels
from quorate.exchange.exchange import Exchange
from quorate.programs.diloco import diloco
from quorate.programs.local_sgd import local_sgd
from quorate.programs.server_rounds import server_rounds
from quorate.programs.streaming_sgd import streaming_sgd
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.every import every
from tests import tiny
from tests.loops.federation import machines
from tests.loops.federation.machines import compute_loss, make_batch, require_same
from tests.loops.federation.scripts import count_up, create_plain, flatten, train, train_by_hand
from tests.programs.plain_streaming import round_to_4_bits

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


@pytest.mark.promise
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


@pytest.mark.slow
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
        torch.testing.assert_close(each, between_workers[0], rtol=0, atol=1e-12)


@pytest.mark.integration
@pytest.mark.parametrize(("count", "steps"), [(10, None), (8, None), (100, 10)])
def test_running_statistics_and_an_incomplete_period_are_averaged(world, count, steps):
    for number in range(3):
        world.start(train, number, count=count, steps=steps, workers=3, period=4, overlap=0, codec="identity")
    require_same(world.run(), machines.train_by_hand(3, steps or count, 4))


@pytest.mark.slow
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


@pytest.mark.slow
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

    monkeypatch.setattr(
        cpu_kernels, "_loops", cpu_kernels.import_loops("quorate.exchange.encoding.numba_loops") if kernels else None
    )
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


def follow_changes(machine, changes, program, **settings):
    """Add the worker's row of `changes` (steps, workers, d) to a model in each step."""
    model = nn.Linear(changes.shape[-1], 1, bias=False, dtype=changes.dtype)
    optimizer = torch.optim.SGD([nn.init.zeros_(model.weight)], 1.0)
    with quorate.distributed(model, optimizer, program, steps=len(changes), workers=changes.shape[1], **settings):
        for each in changes:
            machine.sleep(0.1)
            model.weight.grad = -each[machine.number][None]
            optimizer.step()
    return model.weight.detach()[0]


def test_the_last_round_of_int2_has_four_bits_both_ways(world):
    changes = tiny.randn(1, 2, 256)
    for number in range(2):
        world.start(follow_changes, number, changes=changes, program="streaming_sgd", fragments=1)
    mean = torch.stack([round_to_4_bits(each) for each in changes[0]]).mean(0)
    torch.testing.assert_close(world.run()[0], round_to_4_bits(mean), rtol=0, atol=1e-5)


@pytest.mark.integration
def test_diloco_feeds_the_errors_of_both_codecs_back(world):
    def keep_largest(x):
        return torch.where(x.abs() >= x.abs().topk(4).values[-1], x, 0)

    changes = tiny.randn(6, 2, 16).double()
    common = torch.zeros(16, dtype=torch.float64)
    residuals = torch.zeros(3, 16, dtype=torch.float64)  # the last is the server's
    for each in changes:
        residuals[:2] += each
        sent = torch.stack([keep_largest(residual) for residual in residuals[:2]])
        residuals[:2] -= sent
        answer = keep_largest(residuals[2].add_(sent.mean(0)))
        residuals[2] -= answer
        common += answer
    settings = {"program": "local_sgd", "period": 1, "overlap": 0, "codec": {"name": "top_k", "ratio": 0.25}}
    for number in range(2):
        world.start(follow_changes, number, changes=changes, **settings)
    torch.testing.assert_close(world.run()[0], common)


@pytest.mark.integration
def test_centered_clipping_begins_at_the_last_aggregate_of_its_fragment_also_after_a_restart(world):
    changes = 1 + tiny.randn(6, 3, 4).double()
    common = torch.zeros(4, dtype=torch.float64)
    center = None
    for each in changes:
        center = each.median(0).values if center is None else center
        distances = (each - center).norm(dim=1, keepdim=True)
        center = center + ((each - center) * (0.5 / distances).clamp(max=1)).mean(0)
        common += center
    aggregator = {"name": "centered_clipping", "f": 1, "radius": 0.5, "steps": 1}
    settings = {"program": "local_sgd", "period": 1, "overlap": 0, "codec": "identity", "aggregator": aggregator}
    for number in range(3):
        world.start(follow_changes, number, changes=changes, **settings)
    world.at(0.35, lambda: world.crash(0.5))
    torch.testing.assert_close(world.run()[0], common)


@pytest.mark.integration
@pytest.mark.parametrize(("pause", "is_repeatable"), [(9.0, True), (12.0, False)])
def test_a_fixed_overlap_waits_ten_seconds_for_a_late_worker(world, pause, is_repeatable):
    settings = {"program": "local_sgd", "period": 4, "overlap": 1, "workers": 2, "codec": "identity", "steps": 12}
    world.start(count_up, 0, count=12, **settings)
    world.start(count_up, 1, count=12, seconds=lambda step: pause if step == 2 else 0.1, **settings)
    (columns, _), _ = world.run()
    assert (columns[:2].tolist() == [6, 6]) == is_repeatable
    assert world.rounds[0].late == [1] * (not is_repeatable)
    assert world.rounds[0].time == pytest.approx(min(pause, 10.5) + 0.3, abs=0.3)
