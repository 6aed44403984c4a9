"""The steps of one optimizer in a process group. A step moves rank 0 by 1 and rank 1 by 3."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch

from quorate.core.errors import QuorateError
from quorate.training.optimizer_trial import Behaviour
from tests.loops.group.ranks import average_every, make_program, run_workers


class Noisy(torch.optim.Optimizer):
    """Adds a random number to each parameter from step `first` on, and keeps the last one in its group."""

    first = 1

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr, "count": 0, "noise": 0.0})

    def step(self, closure=None):
        (group,) = self.param_groups
        group["count"] += 1
        if group["count"] >= self.first:
            group["noise"] = torch.rand(()).item()
            self.state[group["params"][0]].setdefault("first_noise", torch.tensor(group["noise"]))
        for each in group["params"]:
            each.data += group["noise"]


def test_a_random_optimizer_makes_equal_steps_and_the_script_keeps_its_own_numbers():
    def script(worker):
        torch.default_generator.manual_seed(worker.rank)
        with worker.open():
            worker.step(2)
            assert torch.initial_seed() == worker.rank
            assert worker.training.optimizers._written == {"count", "noise"}
            return worker.x

    first, second = run_workers(script, optimizer=Noisy)
    assert first == second


def test_replicas_that_come_apart_continue_from_rank_0_with_equal_random_numbers(capsys):
    def script(worker):
        torch.default_generator.manual_seed(worker.rank)
        worker.optimizer.first = 8
        with worker.open():
            worker.step(10)  # the ninth compares the replicas
            return worker.x, worker.optimizer.state[worker.model.x]["first_noise"].item()

    first, second = run_workers(script, optimizer=Noisy)
    assert capsys.readouterr().err.count("equal gradients have given the workers different weights") == 1
    assert first == second
    assert first[1] == torch.rand((), generator=torch.Generator().manual_seed(0)).item()


def test_equal_replicas_are_compared_less_and_less_often(monkeypatch):
    def script(worker):
        with worker.open() as loop:
            worker.step()
            worker.training.rates.is_due = lambda *_: True
            with monkeypatch.context() as patch:
                patch.setattr(type(worker.node.replicas), "find_different", lambda *_: compared.append(loop.steps))
                worker.step(13)

    compared = []
    monkeypatch.setattr("quorate.loops.group.equal_replicas._STEPS_BETWEEN_COMPARISONS", 5)
    run_workers(script, 1)
    assert compared == [2, 4, 8, 13]


def test_local_steps_are_not_taken_for_replicas_that_have_come_apart():
    def script(worker):
        with worker.open(average_every(2)):
            worker.step()
            worker.training.rates.is_due = lambda *_: True
            worker.step()
        return worker.x

    assert run_workers(script) == [4, 4]


def test_a_measured_boost_sets_the_rate_and_the_gain_also_of_a_skipped_update():
    def script(worker):
        with worker.open(make_program()) as loop:
            worker.script.clock.is_running = True
            worker.training.set_factors(1.5, 2.0, adapts_rate=True)
            worker.step()
            assert worker.x == pytest.approx(3 * (1 + 2 * worker.rank))
            gains = [loop.gain]
            worker.training.set_factors(4.0, adapts_rate=True)
            loop.exchange()
            loop.synchronize()
            gains.append(loop.gain)
            worker.training.set_factors(4.0)
            worker.step()
            return [*gains, loop.gain]

    assert run_workers(script)[1] == [1.5, 4, 1]


def test_rates_are_not_compared_while_some_workers_follow_but_right_afterwards():
    def script(worker):
        with worker.open(make_program()):
            worker.step()
            worker.training.laggards.followers = {1: 0.5}
            worker.optimizer.param_groups[0]["lr"] += worker.rank / 16
            calls = worker.node.calls
            worker.step(2)
            assert worker.node.calls == calls
            worker.training.laggards.followers = {}
            worker.step()
            return worker.x, worker.training.largest_lr

    assert run_workers(script) == [(4, 1), (3 * (4 + 2 / 16), 1)]


def test_all_learn_of_different_rates_that_only_a_follower_has_seen():
    def script(worker):
        with worker.open(make_program()):
            worker.training.laggards.followers = {1: 0.5}
            worker.step()
            worker.training.rates.have_differed = worker.rank == 1
            worker.training.laggards.followers = {}
            worker.step()
            return worker.training.rates.have_differed

    assert run_workers(script) == [True, True]


def test_a_program_may_change_the_weights_unless_the_optimizer_would_undo_that():
    def script(worker, behaviour):
        worker.optimizer.behaviour = behaviour
        with worker.open(make_program(lambda _, parameters: parameters.add_(2**-20), steps_locally=False)):
            worker.step()
        return worker.x

    assert run_workers(lambda worker: script(worker, Behaviour()), 1) == [1 + 2**-20]
    with pytest.raises(QuorateError, match="changes the weights between steps"):
        run_workers(lambda worker: script(worker, Behaviour(conflict="keeps master weights")), 1)


def test_an_error_in_an_update_gives_the_script_its_generator_back():
    def script(worker):
        torch.default_generator.manual_seed(worker.rank)
        worker.optimizer.first = None
        with pytest.raises(TypeError), worker.open():
            worker.step()
        return torch.initial_seed()

    assert run_workers(script, optimizer=Noisy) == [0, 1]


@pytest.mark.parametrize(
    ("shift", "accept", "stops"), [(1, [], True), (1, ["different updates"], False), (2**-20, [], False)]
)
def test_replicas_that_differ_again_stop_unless_that_is_rounding(shift, accept, stops):
    def script(worker):
        with worker.open(accept=accept):
            worker.step()
            worker.training.rates.is_due = lambda *_: True
            for _ in range(2):
                worker.model.y.data += shift * worker.rank
                worker.step()
            return worker.y

    with pytest.raises(QuorateError, match="keep giving the workers different weights") if stops else nullcontext():
        assert run_workers(script) == [6, 6]
