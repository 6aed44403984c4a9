"""Parties with class weights or padding, on a virtual clock, against a plain loop on their joined batches."""

from __future__ import annotations

import random
from collections import deque
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.federation.parties import terms
from quorate.loops.federation.parties.adder import Adder
from quorate.loops.step import batch_weights
from quorate.programs.rounds.messages import Term
from tests.loops.parties import joined
from tests.loops.parties.joined import CASES, EXACT, Case, measure_error, train_joined, train_party
from tests.loops.roles import is_computed

MASKS = pytest.mark.parametrize("masks", [False, True], ids=["plain", "masked"])
PLAIN = {"workers": 3, "secure_aggregation": False}
ALLOWS_WARNINGS = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")


def train(machine, federation, case, **settings):
    settings.setdefault("secure_aggregation", False)
    settings.setdefault("before_step", lambda _: machine.sleep(0.1))
    return train_party(case, machine.number, federation=federation, workers=len(case.batches), **settings)


def start(world, case, **settings):
    return [world.start(train, party, case=case, **settings) for party in range(len(case.batches))]


def find_first_gradients(case):
    """Return each party's own gradient (parties, d) in the first step."""
    gradients = []
    for party in range(len(case.batches)):
        model = joined.make_model(case)
        joined.compute_loss(case, model, *joined.draw_batch(case, party, 0)).backward()
        gradients.append(joined.read_gradient(model))
    return torch.stack(gradients)


@MASKS
@pytest.mark.parametrize(
    "case",
    [*CASES.values(), Case("classes", (16,) * 3, micro_batches=4), Case("texts", micro_batches=2, is_scaled=True)],
    ids=[*CASES, "micro-batches", "scaled micro-batches"],
)
def test_the_parties_gradient_is_that_of_the_joined_batch(world, case, masks):
    start(world, case, secure_aggregation=masks)
    assert max(measure_error(each, train_joined(case)) for each in world.run()) < EXACT


@MASKS
@pytest.mark.parametrize("data", ["classes", "texts"])
def test_rounded_gradients_follow_those_of_the_joined_batch(world, data, masks):
    case = Case(data, steps=12)
    start(world, case, secure_aggregation=masks, codec=None)
    assert measure_error(world.run()[0], train_joined(case)) < 0.1


def test_a_batch_stands_for_its_partys_rows_whatever_its_size(world):
    case = Case("texts", steps=1)
    start(world, case, samples=240)
    tokens = torch.tensor([float((joined.draw_batch(case, party, 0)[1] >= 0).sum()) for party in range(3)])
    weights = tokens / torch.tensor(case.batches)
    assert measure_error(world.run()[0], (weights / weights.sum())[None] @ find_first_gradients(case)) < EXACT


def test_equal_weighting_takes_the_mean_of_the_parties_own_losses(world):
    case = Case("texts", steps=1)
    start(world, case, weighting="equal")
    assert measure_error(world.run()[0], find_first_gradients(case).mean(0)[None]) < EXACT


@MASKS
def test_a_step_with_only_padding_has_no_gradient(world, masks, monkeypatch):
    draw_batch = joined.draw_batch

    def draw_padding(case, party, step):
        texts, targets = draw_batch(case, party, step)
        return texts, targets.masked_fill(torch.tensor(step in (0, 3)), -100)

    monkeypatch.setattr(joined, "draw_batch", draw_padding)
    case = CASES["padded texts"]
    start(world, case, secure_aggregation=masks)
    torch.testing.assert_close(world.run()[0], train_joined(case))


@pytest.mark.slow
@ALLOWS_WARNINGS  # the script can reach the server's model, which looks like its own moving average
@pytest.mark.parametrize(("lengths", "keeps_sharing"), [((4, 4, 4), False), ((2, 4, 12), True)])
def test_parties_with_alike_data_take_local_steps_only_if_their_denominators_are_similar(world, lengths, keeps_sharing):
    def train_on_noise(machine, federation):
        generator = torch.Generator().manual_seed(machine.number)
        model = nn.Linear(50, 1)
        optimizer = torch.optim.Adam(model.parameters(), 0.01)
        with quorate.distributed(model, optimizer, "auto", federation=federation, samples=500, **PLAIN):
            for _ in quorate.split_work(range(90)):
                if is_computed():
                    machine.sleep(0.1)
                optimizer.zero_grad()
                noise = torch.randn(8, lengths[machine.number], 51, generator=generator)
                functional.mse_loss(model(noise[..., 1:]), 5 * noise[..., :1]).backward()
                optimizer.step()

    for party in range(3):
        world.start(train_on_noise, party)
    world.run()
    assert all(each.pace.shares_gradients for each in world.rounds) == keeps_sharing


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook")
@pytest.mark.parametrize("accept", [[], ["own denominators"]])
def test_no_denominator_is_sent_if_a_party_has_opacus(world, monkeypatch, tmp_path, accept):
    from opacus import GradSampleModule
    from opacus.optimizers import DPOptimizer

    monkeypatch.chdir(tmp_path)  # for the ledger

    case = Case("classes", steps=2)

    def train_privately(machine, federation):
        model = GradSampleModule(joined.make_model(case))
        settings = {"noise_multiplier": 1.0, "max_grad_norm": 1.0, "expected_batch_size": 8}
        optimizer = DPOptimizer(torch.optim.SGD(model.parameters(), 0.2), **settings)
        with quorate.distributed(model, optimizer, "auto", federation=federation, samples=80, accept=accept, **PLAIN):
            for step in range(case.steps):
                optimizer.zero_grad()
                joined.compute_loss(case, model, *joined.draw_batch(case, 2, step)).backward()
                optimizer.step()

    world.heard = deque()
    for party in range(2):
        world.start(train, party, case=case, codec=None, accept=accept)
    world.start(train_privately, 2)
    if not accept:
        with pytest.raises(QuorateError, match=r"rows alone.*Opacus"):
            world.run()
        return
    world.run()
    sent = [each for _, each in world.heard if isinstance(each.header, Term) and each.header.topic == "step"]
    assert {each.header.name for each in sent} == {"sizes 0", "weights 0", "gradients 0"}
    assert not any(each.tensors[terms.NUMBERS][0][1:].any() for each in sent if each.header.name == "weights 0")


@ALLOWS_WARNINGS
@MASKS
def test_after_a_party_has_left_the_gradient_has_the_direction_of_the_others_joined_batch(world, masks):
    case = Case("texts", (24, 16, 8, 12), rate=0.0)
    machines = start(world, case, secure_aggregation=masks)
    world.at(0.35, machines[3].kill)
    last = world.run()[0][-1]
    expected = train_joined(case._replace(batches=case.batches[:3]))[-1]
    assert measure_error(functional.normalize(last[None]), functional.normalize(expected[None])) < EXACT


@ALLOWS_WARNINGS
def test_masked_sums_do_not_show_the_size_or_the_denominator_of_a_party_that_leaves(world, monkeypatch):
    """Each party's denominator is fixed, so a sum that follows it would give it away exactly."""
    rows = (400, 100, 250, 730)
    densities = (3, 40, 11, 170)

    def train_with_fixed_density(machine, federation):
        model = nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        settings = {"samples": rows[machine.number], "workers": 4, "secure_aggregation": True}
        with quorate.distributed(model, optimizer, "auto", federation=federation, **settings):
            for _ in range(12):
                machine.sleep(0.1)
                optimizer.zero_grad()
                model(torch.ones(2, densities[machine.number], 4)).square().mean().backward()
                optimizer.step()

    add = Adder.add
    sums = []

    def record(adder, received, *arguments, **keywords):
        found = yield from add(adder, received, *arguments, **keywords)
        if found is not None:
            sums.append((next(iter(received.values())).term.name, len(found.workers), found.numbers.tolist()))
        return found

    monkeypatch.setattr(Adder, "add", record)
    monkeypatch.setattr(batch_weights, "secrets", SimpleNamespace(randbelow=random.Random(0).randrange))
    world.heard = deque()
    machines = [world.start(train_with_fixed_density, party) for party in range(4)]
    world.at(0.55, machines[3].kill)
    world.at(30.8, lambda: machines[0].cut(0.2))  # the others then call a new roll
    world.run()
    assert all(each.tensors.keys() <= {terms.MASKED} for _, each in world.heard if isinstance(each.header, Term))
    assert [parties for name, parties, _ in sums if name == "densities 0"] == [4]
    assert [parties for name, parties, _ in sums if name == "weights 0"] == [4, 3]
    weights = [numbers[:3] for name, parties, numbers in sums if name == "gradients 0" and parties == 3]
    assert {count for count, *_ in weights} == {3}
    offset, nothing = dict.fromkeys(round(excess, 6) for *_, excess in weights)
    assert abs(offset) > 4  # which no sum of weights can exceed
    assert nothing == 0
