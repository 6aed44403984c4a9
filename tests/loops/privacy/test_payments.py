"""Parties whose ledgers differ: each step that one pays for is in the model."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import QuorateWarning, RecipeError, RunError
from quorate.loops.federation.member.home import open_account
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.privacy import payments
from quorate.privacy.differential.accounting import Release
from tests.loops.privacy.runs import DELTA, add_up, read_charges, start, train

pytestmark = [pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning"), pytest.mark.integration]


def make_counter(rows):
    """Return the settings of a script whose only weight grows by 1 in each step."""

    def make_model():
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    data = (torch.ones(rows, 1), torch.zeros(rows))
    return {"data": data, "make_model": make_model, "loss": lambda model, x, y: (-model(x)).mean(), "lr": 1.0}


def spend_before(machine, noise):
    with ExitStack() as stack:
        invitation = Invitation(machine.wait_for_identity(), False)
        open_account(quorate.DifferentialPrivacy(1, DELTA), invitation, stack).charge(Release(noise), 3)


def list_steps(party):
    return [each for each in read_charges(party) if each["purpose"] == "step"]


def test_the_ledger_with_the_least_left_chooses_the_noise(world):
    spend_before(start(world, epochs=2)[1], 4.5)
    runs = world.run()
    assert all(each.any() for each in runs[0].gradients)
    assert [len(list_steps(party)) for party in range(3)] == [6] * 3
    assert add_up(read_charges(0)) < 0.6 < 0.97 < add_up(read_charges(1)) < 1


def test_nobody_pays_if_one_party_has_nothing_left(world):
    machines = start(world)
    spend_before(machines[1], 3.75)
    world.run(raises=False)
    assert all(isinstance(each.error, RunError) and "`epsilon`" in str(each.error) for each in machines)
    assert not any(map(list_steps, range(3)))


def test_nobody_pays_if_delta_is_too_large_for_the_people_of_all_parties(world):
    machines = start(world, privacy={"delta": 0.01})  # each has 40 rows
    world.run(raises=False)
    assert all(isinstance(each.error, RecipeError) and "the 120 people" in str(each.error) for each in machines)
    assert not any(map(list_steps, range(3)))


@pytest.mark.slow
def test_a_training_that_has_begun_with_a_large_delta_goes_on(world, monkeypatch):
    settings = {"privacy": {"delta": 0.01}}
    require = payments.require_small_delta
    monkeypatch.setattr(payments, "require_small_delta", lambda *_: None)

    def fail(run):
        if run.machine is machines[2] and len(run.batches) == 7:
            monkeypatch.setattr(payments, "require_small_delta", require)
            world.after(0.05, run.machine.kill)
            world.start(train, 2, at=world.now + 1, **settings)

    machines = start(world, after_step=fail, **settings)
    world.run()
    assert len(list_steps(2)) > 7


@pytest.mark.slow
@pytest.mark.parametrize("rows", [60, 2000])
def test_a_latecomers_rows_leave_the_steps_as_long_as_they_were(world, rows):
    settings = {"batch": 750, "epochs": 4, "privacy": {"epsilon": 3}}
    start(world, **settings, **make_counter(500))
    world.start(train, 3, at=0.25, **settings, **make_counter(rows))
    runs = world.run()
    assert 3 <= len(list_steps(3)) < 8
    assert len(list_steps(0)) == 8
    assert [float(each) for each in runs[0].gradients] == pytest.approx([-1] * 8, abs=0.13)
    assert runs[0].model.weight.item() == pytest.approx(8, abs=0.4)


@pytest.mark.slow
def test_the_others_go_on_when_a_latecomers_budget_ends(world):
    start(world, epochs=4)
    spend_before(world.start(train, 3, at=0.3, epochs=4), 5.0)
    with pytest.warns(QuorateWarning, match="further steps lack its rows"):
        runs = world.run()
    assert 0 < len(list_steps(3)) < 7
    assert add_up(read_charges(3)) < 1
    assert len(list_steps(0)) == sum(bool(each.any()) for each in runs[0].gradients) == 12


@pytest.mark.slow
def test_a_restart_with_validations_costs_only_the_step_in_flight(world):
    def validate(run):
        quorate.pool_metrics(loss=0.5, samples=40)

    def fail(run):
        if run.machine is machines[2] and len(run.batches) == 7:
            world.after(0.05, run.machine.kill)
            world.start(train, 2, at=world.now + 1, after_epoch=validate)

    machines = start(world, after_step=fail, after_epoch=validate)
    runs = world.run()
    assert sum(bool(each.any()) for each in runs[0].gradients) == 11
    assert [len(list_steps(party)) for party in range(3)] == [12, 12, 11]
    assert all(add_up(read_charges(party)) < 1 for party in range(3))
