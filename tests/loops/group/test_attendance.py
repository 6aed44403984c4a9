"""Processes that make different numbers of steps. A step moves rank 0 by 1, rank 1 by 3, and rank 2 by 5."""

from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core.errors import QuorateError, QuorateWarning
from quorate.loops.work.pauses import Pauses
from quorate.programs.synchronous_sgd import synchronous_sgd
from tests.loops.group.ranks import ROUNDED, Point, average_every, make_program, run_workers


@pytest.mark.parametrize(("steps", "expected"), [((1, 3), 2 + 2 * 1.5), ((3, 1), 2 + 2 * 0.5), ((0, 2), 2 * 1.5)])
def test_averaged_gradients_end_as_with_the_join_of_ddp(steps, expected, capsys):
    def script(worker):
        with worker.open():
            worker.step(steps[worker.rank])
        return worker.x

    assert run_workers(script) == [expected] * 2
    line = f"left the loop after different numbers of steps: rank {steps.index(min(steps))} after {min(steps)}"
    assert capsys.readouterr().err.count(line) == 1


def test_local_steps_end_with_the_mean_of_all_progress(capsys):
    def script(worker):
        with worker.open(average_every(2)):
            worker.step([1, 5, 2][worker.rank])
        return worker.x

    assert run_workers(script, 3) == [pytest.approx((1 + 5 * 3 + 2 * 5) / 3)] * 3
    assert "rank 0 after 1, rank 2 after 2, but rank 1 after 5" in capsys.readouterr().err


def test_the_steps_of_two_optimizers_are_passed_in_the_order_of_the_script():
    def script(worker):
        first, second = optimizers = worker.make_two_optimizers()
        with worker.open(optimizers=optimizers):
            for _ in range(1 + 2 * worker.rank):
                worker.backward()
                second.step()
                first.step()
        return worker.x, worker.y

    assert run_workers(script) == [(5, 5)] * 2


def test_a_process_that_has_caught_up_has_the_weights_and_momentum_of_the_others(capsys):
    def script(worker):
        with worker.open() as loop:
            worker.step(1 + worker.rank)
            loop.synchronize()
            worker.step()
            return worker.x

    plain = Point()
    optimizer = torch.optim.SGD(plain.parameters(), lr=1.0, momentum=0.5)
    for mean in (2, 1.5, 2):
        optimizer.zero_grad()
        plain(mean).backward()
        optimizer.step()
    assert run_workers(script, optimizer=partial(torch.optim.SGD, momentum=0.5)) == [plain.x.item()] * 2
    assert "no batch for some steps (rank 0: 1)" in capsys.readouterr().err


def test_the_rate_and_buffers_are_those_of_a_process_that_trains():
    def script(worker):
        worker.model.register_buffer("count", torch.zeros(1))
        with worker.open():
            for step in range(1 + 19 * worker.rank):
                worker.optimizer.param_groups[0]["lr"] = float(step < 15)
                worker.model.count += 1
                worker.step()
        return worker.x, worker.model.count.item() > 10

    assert run_workers(script) == [(2 + 14 * 1.5, True)] * 2


def test_the_best_weights_that_an_early_process_loads_do_not_disturb_the_others():
    def script(worker):
        with worker.open(average_every(1), exchange=ROUNDED):
            worker.step(1 + 2 * worker.rank)
            if worker.rank == 0:
                worker.load(x=-100.0)
        return worker.x

    assert run_workers(script) == [2 + 2 * 1.5] * 2


def test_an_average_after_a_process_has_left_shows_the_common_model():
    def script(worker):
        with worker.open() as loop:
            worker.step(1 + worker.rank)
            if worker.rank:
                with pytest.warns(QuorateWarning, match="lacks the others' steps"), loop.averaged():
                    assert worker.x == 3.5
                with pytest.warns(QuorateWarning, match="has no effect"):
                    loop.average_copy(Point())
                with pytest.raises(QuorateError, match="all processes must call"):
                    loop.load_state_dict({})
        return worker.x

    assert run_workers(script) == [3.5] * 2


def test_unequal_steps_are_refused_within_another_loop():
    def script(worker):
        other = type(worker)(worker.node)
        with other.open(make_program()), worker.open(make_program()):
            worker.step(1 + worker.rank)

    with pytest.raises(QuorateError, match="same number of steps, but rank 0 made 1, rank 1 made 2"):
        run_workers(script)


def run_pass(loop, worker, steps, is_regular=True):
    Pauses(loop._step).begin_pass()
    worker.step(steps)
    Pauses(loop._step).end_pass(is_regular, seed=None)


@pytest.mark.parametrize(
    ("program", "settings", "seen"),
    [
        (synchronous_sgd, {}, [6, 12]),
        (average_every(2), {}, [6, 12]),  # which keeps no common model, and so averages
        (average_every(2), {"exchange": ROUNDED}, [4, 12]),
    ],
)
def test_all_see_one_model_between_passes_and_lose_no_step(program, settings, seen):
    def script(worker):
        found = []
        with worker.open(program, **settings) as loop:
            for _ in range(2):
                run_pass(loop, worker, 3)
                found.append(worker.x)
        return found, worker.x

    assert run_workers(script) == [(seen, 12)] * 2


def test_a_process_with_fewer_steps_sees_the_same_model_although_the_others_do_not_wait():
    def script(worker):
        with worker.open(average_every(4), exchange=ROUNDED) as loop:
            run_pass(loop, worker, 1)
            calls = worker.node.calls
            run_pass(loop, worker, 1)
            assert worker.node.calls == calls
            run_pass(loop, worker, 1 + 2 * worker.rank, is_regular=bool(worker.rank))
            return worker.x, loop.steps

    assert run_workers(script) == [((3 + 4 * 3) / 2, 5)] * 2


@pytest.mark.parametrize(("cost", "averages"), [(0.25, [100]), (0.5, [100] * 0), (0.1, [50, 100])])
def test_an_average_follows_a_pass_if_it_costs_at_most_three_percent_of_the_steps(cost, averages):
    async def average():
        pass

    def script(worker):
        found = []
        with worker.open(average_every(1000), exchange=ROUNDED) as loop:
            for _ in range(2):
                Pauses(loop._step).begin_pass()
                worker.step(5)
                worker.training.offer_average(average, is_mean=True)
                worker.training.stream.average_cost = cost
                Pauses(loop._step).end_pass(True, seed=None)
                if worker.transport.loops[0].is_averaged:
                    found.append(10 * loop.steps)
        return found

    assert run_workers(script) == [averages] * 2


@pytest.mark.parametrize(("change", "expected"), [("write", 40), ("load", 40), ("swap", 6), ("reload", 4)])
def test_what_a_script_does_to_the_model_between_passes_stays(change, expected):
    def script(worker):
        with worker.open(average_every(2), exchange=ROUNDED) as loop:
            run_pass(loop, worker, 3)
            if change == "load":
                worker.load(x=40.0)
            elif change == "reload":
                worker.load(x=worker.x)
            else:
                worker.model.x.data *= 10
            if change == "swap":
                worker.model.x.data /= 10
        return worker.x

    assert run_workers(script) == [expected] * 2


def test_a_step_between_passes_continues_from_the_own_model_and_random_numbers():
    def script(worker):
        torch.manual_seed(worker.rank)
        expected = torch.rand(1)
        torch.manual_seed(worker.rank)
        with worker.open(average_every(8), exchange=ROUNDED) as loop:
            Pauses(loop._step).begin_pass()
            worker.step(2)
            Pauses(loop._step).end_pass(True, seed=7)
            drawn = torch.rand(1).item()
            with loop.averaged():
                assert worker.x == 4
            assert worker.x == 0
            worker.step()
            assert torch.rand(1) == expected
            return drawn, worker.x

    drawn = torch.rand(1, generator=torch.Generator().manual_seed(7)).item()
    assert run_workers(script) == [(drawn, 3), (drawn, 9)]
