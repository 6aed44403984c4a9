"""Runs that end before their `steps`, or before a worker's loop, on a virtual clock."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import quorate
from quorate.core.errors import RunError
from tests.loops.roles import is_computed

MASKED = {"secure_aggregation": True, "workers": 3}


def train(machine, batches, epochs=2, validates=False, split=False, program="auto", **settings):
    """Return the weights that the script has seen after each epoch, and those after the `with`."""
    x = torch.randn(4 * batches, 3, generator=torch.Generator().manual_seed(machine.number)) + machine.number
    loader = DataLoader(x, 4)
    model = nn.Linear(3, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    seen = []
    with quorate.distributed(model, optimizer, program, sampler=[], scaler=[], **settings):
        for _ in range(epochs):
            for batch in quorate.split_work(loader) if split else loader:
                if is_computed():
                    machine.sleep(0.1)
                optimizer.zero_grad()
                (model(batch) - 1).square().mean().backward()
                optimizer.step()
            if validates:
                quorate.pool_metrics(loss=(model(x).detach() - 1).square().mean(), samples=len(x))
            seen.append(model.weight.detach()[0].clone())
    return [*seen, model.weight.detach()[0]]


@pytest.mark.parametrize("program", ["auto", "local_sgd"])
def test_a_small_masked_party_without_samples_ends_the_run_and_all_learn_the_remedy(world, program):
    machines = [
        world.start(train, n, batches=b, steps=500, program=program, **MASKED) for n, b in enumerate((3, 250, 250))
    ]
    world.run(raises=False)
    said = " ".join(machines[0].lines)
    assert all("a masked sum needs 3" in str(each.error) for each in machines[1:])
    record = world.stored[0]
    assert f"ended after only {record.step} of its 500 steps" in record.early_end
    assert "samples=len(dataset)" in record.early_end
    assert all(record.early_end in each.lines for each in (world, *machines[1:]))
    assert "ends there, too, unless three other workers" in said
    assert "samples=len(dataset)" in said
    assert "continues without it" not in said


@pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
@pytest.mark.parametrize(
    ("sizes", "settings", "remedy"),
    [
        ((2, 20, 20), {"secure_aggregation": True}, "Iterate over `quorate.split_work(loader)`"),
        ((2, 3, 4), {}, "Iterate over `quorate.split_work(loader)`"),
        ((1, 2, 2), {"split": True}, "Make `steps` the length of the loop"),
        ((1, 2, 2), {"split": True, "validates": True}, ""),
        ((2, 2, 2), {"validates": True}, ""),
        ((2, 2, 2), {"validates": True, "secure_aggregation": True}, ""),
        ((2, 3, 20), {}, ""),
        ((19, 20, 20), {"secure_aggregation": True}, ""),
    ],
)
def test_parties_end_too_early_unless_they_come_near_their_steps_or_stop_after_a_validation(
    world, sizes, settings, remedy
):
    settings = {"secure_aggregation": False} | settings
    machines = [
        world.start(train, n, batches=b, samples=4 * b, workers=3, steps=40, **settings) for n, b in enumerate(sizes)
    ]
    world.run(raises=not (remedy and settings["secure_aggregation"]))
    record = world.stored[0]
    assert record.is_over
    assert bool(record.early_end) == bool(remedy)
    assert remedy in record.early_end
    assert all((record.early_end in each.lines) == bool(remedy) for each in machines)


@pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
def test_a_run_that_has_lost_a_party_says_how_to_continue(world):
    machines = [world.start(train, n, batches=50, samples=200, steps=100, timeout=50, **MASKED) for n in range(3)]
    world.at(0.8, machines[0].kill)
    world.run(raises=False)
    assert "start the server with `--steps 100`" in world.stored[0].early_end


@pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
def test_masked_parties_without_steps_learn_the_remedy_too(world):
    machines = [world.start(train, n, batches=b, samples=4 * b, **MASKED) for n, b in enumerate((2, 50, 50))]
    world.run(raises=False)
    assert all(any("had steps left. Iterate over" in line for line in each.lines) for each in (world, *machines))


@pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
def test_a_loop_that_default_masks_cut_short_ends_with_an_error(world):
    for number, batches in enumerate((2, 8, 8)):
        world.start(train, number, batches=batches, samples=4 * batches, workers=3)
    with pytest.raises(RunError, match=r"(?s)ended at step 4, long before.*secure_aggregation=False"):
        world.run()


def test_the_last_worker_is_not_told_that_the_run_goes_on(world):
    machine = world.start(train, 0, batches=10, steps=500)
    world.run()
    (line,) = (each for each in machine.lines if "has left at step 20 of 500" in each)
    assert "goes on only if other workers have steps left" in line
