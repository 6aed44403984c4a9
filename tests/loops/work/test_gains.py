"""Which optimizers gain from a clock in a federation, and what limits that; `work_cases` has the process groups."""

from __future__ import annotations

import pytest
import torch

import quorate
from quorate.core.errors import QuorateWarning, RecipeError
from quorate.loops.federation.setup import Settings
from quorate.loops.settings import LoopSettings
from quorate.programs.rounds.messages import Update
from tests.loops.optimizers import SearchingRate
from tests.loops.transports import run_in_federation
from tests.loops.work.scripts import Noise

STEPS = 40


def train(kind, prepare=lambda machine: None, **settings):
    """Return the steps that the first of two workers has made, its last gain, and its log."""

    def script(rank, distribute, pause):
        machine = pause.func.__self__
        prepare(machine)
        run = Noise(rank, STEPS, pause, kind, weight_decay=0.0)
        with distribute(run.model, run.optimizer, "auto", scheduler=run.scheduler, **settings) as loop:
            for _ in quorate.split_work(range(STEPS)):
                run.step()
            gain = loop.gain
        return run.made, gain, "\n".join(machine.lines)

    return run_in_federation(script)[0]


@pytest.mark.integration
def test_plain_sgd_gets_momentum_and_gains():
    made, _, log = train(torch.optim.SGD)
    assert STEPS / 2 < made < 0.85 * STEPS
    assert "adds momentum to the steps of `SGD`" in log
    assert "`max_gain=" in log


@pytest.mark.integration
def test_the_server_obeys_the_users_limit():
    made, gain, log = train(torch.optim.AdamW, max_gain=1.25)
    assert gain == 1.25
    assert STEPS / 1.25 <= made < STEPS
    assert "adds momentum" not in log


@pytest.mark.integration
def test_an_optimizer_that_sets_its_own_rate_keeps_it_and_is_told_so():
    with pytest.warns(QuorateWarning, match="`SearchingRate` sets its own learning rate"):
        assert train(SearchingRate)[:2] == (STEPS, 1)


def test_the_two_adams_of_a_gan_make_all_steps_at_their_own_rate():
    def script(rank, distribute, pause):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.Linear(8, 1))
        optimizers = [torch.optim.Adam(each.parameters(), betas=(0.5, 0.999)) for each in model]
        with distribute(model, optimizers, "auto", steps=STEPS):
            for _ in quorate.split_work(range(STEPS)):
                pause()
                model.zero_grad()
                (model(torch.randn(2, 6)) - torch.randn(2, 1)).square().mean().backward()
                for each in optimizers:
                    each.step()
        return optimizers[0].state[model[0].bias]["step"]

    with pytest.warns(QuorateWarning, match="shortens nothing.*GAN"):
        assert run_in_federation(script) == [STEPS, STEPS]


@pytest.mark.slow
def test_plain_sgd_keeps_its_rate_if_another_worker_bears_no_gain():
    def deny_gain(packet):
        if not isinstance(packet.header, Update):
            return packet
        return packet._replace(header=packet.header.model_copy(update={"bears_gain": False}))

    def prepare(machine):
        if machine.number == 1:
            machine.tamper = deny_gain

    with pytest.warns(QuorateWarning, match="shortens nothing.*another worker has no `split_work`"):
        assert train(torch.optim.SGD, prepare)[:2] == (STEPS, 1)


@pytest.mark.parametrize("value", [0.5, 0, True, "2", float("inf"), float("nan")])
def test_a_wrong_limit_is_refused_with_both_transports(value):
    with pytest.raises(RecipeError, match="max_gain"):
        LoopSettings("auto", None, {"max_gain": value})
    with pytest.raises(RecipeError, match="max_gain"):
        Settings.from_arguments("auto", None, {"max_gain": value})
