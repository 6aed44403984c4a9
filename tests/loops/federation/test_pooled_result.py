"""Federations with default settings give the result of one machine, or stop with the cause; on a virtual clock."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler, TensorDataset

import quorate
from quorate.core.errors import QuorateError, RunError
from quorate.loops.federation.setup import Settings, Setup
from quorate.loops.script import search
from tests.loops.federation.virtual import World

MASKS = pytest.mark.parametrize("masks", [False, True], ids=["plain", "masked"])
ROWS = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def world(monkeypatch):
    world = World(monkeypatch)
    monkeypatch.setattr(search, "find_loaders", lambda: world.current.loaders)
    return world


def create(machine, loader=None, rate=0.1):
    machine.loaders = [loader] if isinstance(loader, DataLoader) else []
    model = nn.Linear(3, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model, torch.optim.SGD(model.parameters(), rate)


def train(machine, loader, program="synchronous_sgd", split=False, **settings):
    """Each step adds 0.1 to the weights; return the first one."""
    model, optimizer = create(machine, loader)
    with quorate.distributed(model, optimizer, program, **{"workers": 3} | settings):
        for _ in quorate.split_work(loader) if split else loader:
            machine.sleep(0.1)
            optimizer.zero_grad()
            (-model(torch.ones(1, 3))).mean().backward()
            optimizer.step()
    return model.weight[0, 0].item()


@pytest.mark.parametrize(
    "settings",
    [
        {"program": "auto", "samples": 30, "secure_aggregation": False},
        {"program": "auto", "samples": 30},
        {"program": "local_sgd", "period": 2, "overlap": 0},
    ],
    ids=["shared", "masked", "local steps"],
)
def test_the_large_gradient_of_a_rare_row_counts(world, settings):
    def script(machine, **given):
        model, optimizer = create(machine, rate=1.0)
        with quorate.distributed(model, optimizer, workers=3, **settings, **given):
            for step in range(16):
                optimizer.zero_grad()
                (model(torch.ones(1, 3)) * (-3.0 if (machine.number, step) == (1, 8) else -1e-3)).mean().backward()
                optimizer.step()
        return model.weight[0, 0].item()

    for number in range(3):
        world.start(script, number)
    assert world.run() == pytest.approx([1 + 16e-3] * 3, rel=0.02)


def test_a_worker_continues_a_stored_run_that_leaves_out_large_updates():
    shapes = {"dtype": "float32", "parameters": (("w", (1,)),), "statistics": (), "buffer_bytes": 0, "frozen": 0}
    stored, new = (Setup(settings=each, **shapes) for each in (Settings(outlier_ratio=10), Settings()))
    assert stored.describe_difference(new) is None
    assert stored.complete(new).make_method().outlier_ratio == 10
    assert "`outlier_ratio`" in new.describe_difference(stored)


def select(seed):
    return torch.randperm(40, generator=torch.Generator().manual_seed(seed))[:30].tolist()


class Augmented(TensorDataset):
    def __getitem__(self, index):
        return self.tensors[0][index] + torch.rand(3, generator=torch.Generator().manual_seed(torch.Generator().seed()))


LOADERS = {
    "subset": lambda seed: DataLoader(Subset(ROWS, select(seed)), 10, shuffle=True),
    "sampler": lambda seed: DataLoader(ROWS, 10, sampler=SubsetRandomSampler(select(seed))),
    "arrays": lambda seed: DataLoader(TensorDataset(ROWS[select(seed)]), 10),
    "augmented": lambda seed: DataLoader(Subset(Augmented(ROWS), select(seed)), 10),
}


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        *((each, {"split": True}) for each in LOADERS),
        ("arrays", {"split": True, "secure_aggregation": True}),
        ("subset", {}),
        ("sampler", {"program": "diloco"}),
    ],
)
@pytest.mark.parametrize("is_seeded", [False, True], ids=["unseeded", "seeded"])
def test_only_an_unseeded_split_stops_all_workers_before_their_first_update(world, kind, settings, is_seeded):
    for number in range(3):
        world.start(train, number, loader=LOADERS[kind](0 if is_seeded else number), **settings)
    world.run(raises=False)
    assert [isinstance(each.error, QuorateError) and "seed" in str(each.error) for each in world.machines] == [
        not is_seeded
    ] * 3
    assert all(each.error is None for each in world.machines) == is_seeded == bool(world.rounds)


def test_the_same_server_takes_the_workers_once_their_split_has_a_seed(world):
    for number in range(3):
        world.start(train, number, loader=LOADERS["subset"](number))
        world.start(train, number, at=5, loader=LOADERS["subset"](0))
    assert world.run(raises=False)[1::2] == pytest.approx([0.3] * 3)


def test_a_latecomer_with_another_split_stops_alone(world):
    for number in range(2):
        loader = DataLoader(Subset(ROWS, select(number)))
        world.start(train, number, at=number, loader=loader, program="local_sgd", period=2, workers=1)
    world.run(raises=False)
    assert world.machines[0].result == pytest.approx(3.0, rel=0.05)
    assert "without a seed" in str(world.machines[1].error)


@pytest.mark.parametrize("settings", [{}, {"split": True, "data": "same"}])
def test_disjoint_parts_of_one_data_set_are_no_overlap(world, settings):
    for number in range(3):
        world.start(train, number, loader=DataLoader(Subset(ROWS, range(number, 39, 3)), 5), **settings)
    assert len(set(world.run())) == 1


@pytest.mark.filterwarnings("ignore:the last 16 steps had")
@pytest.mark.parametrize(
    ("make", "settings"),
    [
        (DataLoader, {}),
        (list, {}),
        (DataLoader, {"program": "local_sgd", "period": 4}),
        (DataLoader, {"program": "local_sgd", "period": 4, "steps": 24}),
    ],
)
def test_the_run_lasts_as_long_as_the_longest_loop(world, make, settings):
    for number, length in enumerate((3, 24, 12)):
        world.start(train, number, loader=make(range(length)), **settings)
    weights = world.run()
    assert weights == [weights[0]] * 3
    assert weights[0] == pytest.approx(2.4, rel=0.1)
    assert world.stored[0].step == 24


def test_a_longer_loop_that_no_loader_shows_ends_with_an_error(world):
    for number, length in enumerate((4, 30)):
        world.start(train, number, loader=range(length), program="local_sgd", period=2, workers=2)
    with pytest.raises(RunError, match=r"(?s)another worker's loop is shorter.*samples="):
        world.run()


@pytest.mark.parametrize("steps", [None, 40])
def test_no_masked_worker_delivers_the_model_of_a_short_loader(world, steps):
    for number, length in enumerate((40, 20, 3)):
        world.start(train, number, loader=DataLoader(range(length)), secure_aggregation=True, steps=steps)
    world.run(raises=False)
    assert all("a masked sum needs 3" in str(each.error) for each in world.machines)
    assert bool(world.rounds) == bool(steps)


def test_a_final_test_after_the_with_and_a_second_with_are_refused(world):
    def script(machine, **settings):
        train(machine, range(2), samples=2, workers=1, **settings)
        with pytest.raises(QuorateError, match="move the call into the `with`"):
            quorate.pool_metrics(loss=1.0, samples=5)
        with pytest.raises(QuorateError, match="use one `with`"):
            train(machine, range(2), samples=2, workers=1, **settings)

    world.start(script, 0)
    world.run()


def teach(machine, **settings):
    """Return the teacher and the counter at the loop's end, and after the `with`."""
    model, optimizer = create(machine)
    teacher = copy.deepcopy(model)
    machine.variables = {"teacher": teacher}
    model.count = nn.Parameter(torch.zeros((), dtype=torch.int64), requires_grad=False)
    with quorate.distributed(model, optimizer, "local_sgd", period=6, overlap=0, steps=12, workers=3, **settings):
        for _ in range(12):
            machine.sleep(0.1)
            optimizer.zero_grad()
            (model(ROWS[machine.number]) - 1).square().mean().backward()
            optimizer.step()
            model.count += 10**9 + machine.number
            teacher.weight.data.lerp_(model.weight.data, 0.1)
        own = teacher.weight.detach().clone()
    return own, teacher.weight.detach(), model.count.item()


@MASKS
def test_all_end_with_the_mean_teacher_and_one_count(world, masks):
    for number in range(3):
        world.start(teach, number, secure_aggregation=masks)
    if not masks:
        world.start(teach, 3, at=0.8, secure_aggregation=masks)  # whose teacher has seen only the last steps
    own, teachers, counts = zip(*world.run(), strict=True)
    assert not own[0].allclose(own[1], atol=0.01)
    for teacher in teachers:
        torch.testing.assert_close(teacher, sum(own[:3]) / 3)
    assert set(counts) == {12 * (10**9 + masks)}


def test_batch_norm_is_refused_with_local_steps_on_own_data(world):
    def script(machine, **settings):
        model = nn.BatchNorm1d(3)
        with quorate.distributed(model, torch.optim.SGD(model.parameters()), "local_sgd", **settings):
            pass

    world.start(script, 0, samples=9, workers=1)
    with pytest.raises(QuorateError, match='use "auto" in place of "local_sgd"'):
        world.run()


@pytest.mark.parametrize(
    ("momentum", "given", "is_refused"), [(0.99, None, True), (0.99, "same", False), (0.9, None, False)]
)
def test_auto_refuses_different_data_whose_harm_it_cannot_measure(world, momentum, given, is_refused):
    def script(machine, **settings):
        loader = DataLoader(TensorDataset(ROWS + machine.number), 10)
        model, _ = create(machine, loader)
        optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum)
        with quorate.distributed(model, optimizer, "auto", workers=2, data=given, **settings):
            for (rows,) in loader:
                machine.sleep(0.1)
                model(rows).mean().backward()
                optimizer.step()

    for number in range(2):
        world.start(script, number)
    world.run(raises=False)
    assert ["can't measure" in str(each.error) if each.error else None for each in world.machines] == [
        is_refused or None
    ] * 2
