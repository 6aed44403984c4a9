from __future__ import annotations

import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler

from quorate.core.prng import Rand
from quorate.loops.federation.worker import draws
from quorate.loops.script.script_objects import ScriptObjects
from quorate.loops.script.seeds import list_seeds
from tests.loops.federation.scripts import count_up

DATA = range(100)


def test_all_global_generators_follow_the_new_seed_and_the_scripts():
    def draw(script_seed, worker):
        torch.manual_seed(script_seed)
        np.random.seed(script_seed)
        random.seed(script_seed)
        draws.reseed_generators(Rand(0).fold(worker))
        return float(torch.rand(())), np.random.rand(), random.random()

    assert draw(0, 1) == draw(0, 1)
    assert len({*draw(0, 1), *draw(0, 2), *draw(1, 1)}) == 9


def test_samplers_get_other_orders_and_still_divide_their_data():
    samplers = [DistributedSampler(DATA, 2, rank) for rank in range(2)]
    samplers.append(RandomSampler(DATA, generator=torch.Generator().manual_seed(0)))
    seeds = list_seeds(samplers)
    before = [list(each) for each in samplers]
    checksum = draws.describe_samplers(seeds)
    samplers[2].generator.manual_seed(0)
    draws.reseed_samplers(seeds, Rand(0))
    after = [list(each) for each in samplers]
    assert all(first != second for first, second in zip(before, after, strict=True))
    assert sorted(after[0] + after[1]) == list(DATA)
    assert 0 != draws.describe_samplers(seeds) != checksum


def test_a_given_loader_or_generator_gets_a_new_seed():
    generator = torch.Generator().manual_seed(0)
    loader = DataLoader(DATA, 10, sampler=DistributedSampler(DATA, 1, 0))
    before = torch.cat(list(loader))
    draws.reseed_samplers(list_seeds(ScriptObjects(sampler=[loader, generator]).list_samplers()), Rand(0))
    assert generator.initial_seed() != 0
    assert not torch.equal(torch.cat(list(loader)), before)


@pytest.mark.integration
def test_each_process_that_repeats_a_seed_gets_its_own_also_after_a_restart(world, monkeypatch):
    seeds = {"generator": [], "samplers": []}
    monkeypatch.setattr(draws, "describe_generators", lambda: (100 + world.current.number, 7))
    monkeypatch.setattr(draws, "describe_samplers", lambda _: 8 + (world.current.number == 2))
    monkeypatch.setattr(draws, "reseed_generators", lambda rand: seeds["generator"].append(rand.seed))
    monkeypatch.setattr(draws, "reseed_samplers", lambda _, rand: seeds["samplers"].append(rand.seed))
    settings = {"program": "auto", "count": 30, "steps": 30, "workers": 3}
    first = [world.start(count_up, number, **settings) for number in range(3)]
    world.at(1.0, first[1].kill)
    world.start(count_up, 1, at=1.5, **settings)
    world.run()
    assert [len(set(each)) for each in seeds.values()] == [len(each) for each in seeds.values()] == [3, 2]


def test_the_checksum_of_samplers_depends_on_their_seeds_and_ranks_but_not_their_order():
    def describe(*pairs):
        return draws.describe_samplers(list_seeds(DistributedSampler(DATA, 2, rank, seed=seed) for rank, seed in pairs))

    assert describe() == 0
    assert len({describe((0, 0)), describe((1, 0)), describe((0, 1))}) == 3
    assert describe((0, 5), (0, 6)) == describe((0, 6), (0, 5), (0, 5))


def test_samplers_with_different_seeds_keep_different_ones():
    samplers = [DistributedSampler(DATA, 1, 0, seed=seed) for seed in (1, 2)]
    draws.reseed_samplers(list_seeds(samplers), Rand(0))
    assert samplers[0].seed != samplers[1].seed


def test_a_latecomer_repeats_a_prefix_unless_its_loader_shuffles_or_a_pass_is_over():
    assert not draws.repeats_prefix(DataLoader(DATA, 10, shuffle=True), 3)
    assert not draws.repeats_prefix(DataLoader(DATA, 10, sampler=DistributedSampler(DATA, 2, 0)), 3)
    assert not draws.repeats_prefix(DataLoader(DATA, 10), 10)
    assert draws.repeats_prefix(DataLoader(DATA, 10), 9)
    assert draws.repeats_prefix(DataLoader(DATA, 10, sampler=DistributedSampler(DATA, 2, 0, shuffle=False)), 3)
    assert draws.repeats_prefix(DataLoader(DATA, sampler=iter(DATA)), 10)
