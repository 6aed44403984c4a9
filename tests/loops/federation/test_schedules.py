"""The learning rates of workers that join late or skip steps, against those of the same script in plain PyTorch."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch.optim import lr_scheduler

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.federation.server.storage import _read_pace
from quorate.loops.federation.worker.schedules import Schedules
from quorate.loops.findings import Findings
from quorate.programs.rounds.messages import Schedule
from tests.loops import habits

pytestmark = pytest.mark.filterwarnings("ignore:the run's scheduler now counts the epochs")


@pytest.fixture
def world(world):
    world.accepted.add("own model")  # the habits validate after each epoch, whatever the period
    return world


def run_habit(machine, habit, seconds=0.1, period=3, **settings):
    enclose = partial(quorate.distributed, program="local_sgd", steps=habits.STEPS, period=period, **settings)
    host = habits.Host(enclose, partial(machine.sleep, seconds))
    return host, habit(host)


def require_rates(host, habit, lag=0, first=0):
    """Require each step's rates to lie within those of plain PyTorch up to `lag` steps before or after."""
    plain = habits.run_plainly(habit)[0].rates
    checked = [key for key in host.rates if first <= key[0] < habits.STEPS - lag]
    assert len(checked) > 5
    for step, number in checked:
        near = [plain[each, number] for each in range(step - lag, step + lag + 1) if (each, number) in plain]
        for rate, others in zip(host.rates[step, number], zip(*near, strict=True), strict=True):
            assert min(others) - 1e-12 <= rate <= max(others) + 1e-12, step


@pytest.mark.slow
@pytest.mark.parametrize("habit", habits.ALL)
def test_equal_workers_save_and_report_what_plain_pytorch_does(world, habit):
    for number in range(2):
        world.start(run_habit, number, habit=habit, period=5, overlap=0, codec="identity", workers=2)
    plain, expected = habits.run_plainly(habit)
    for host, saved in world.run():
        torch.testing.assert_close(saved, expected, rtol=0, atol=1e-12)
        assert host.metric == pytest.approx(plain.metric, abs=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(
    "habit", [*habits.EACH_STEP, *habits.EACH_EPOCH, *habits.BY_HAND, *habits.FOREIGN, *habits.OTHERS]
)
def test_slow_and_late_workers_have_the_runs_rates_and_save_its_last_model(world, habit):
    for number, (at, seconds) in enumerate([(0, 0.25), (0, 0.1), (2.5, 0.1)]):
        world.start(run_habit, number, at=at, habit=habit, seconds=seconds)
    results = world.run()
    for host, saved in results:
        require_rates(host, habit, lag=0 if habit in habits.EACH_STEP else 9, first=12)
        torch.testing.assert_close(saved, results[1][0].final, rtol=0, atol=0)
        assert host.metric == results[1][0].metric
    assert len(results[0][0].rates) < len(results[1][0].rates) / 2


@pytest.mark.integration
def test_a_newcomers_first_rate_is_that_of_the_step_after_it_has_compared_its_data(world, monkeypatch):
    loader = torch.utils.data.DataLoader(torch.arange(200.0)[:, None] / 200, 2, shuffle=True)
    monkeypatch.setattr("quorate.loops.script.search.find_loaders", lambda: [loader])

    def script(machine, **settings):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 100)
        rates = {}
        settings |= {"steps": 100, "period": 3, "scheduler": scheduler}
        with quorate.distributed(model, optimizer, "local_sgd", **settings) as loop:
            optimizer.register_step_pre_hook(lambda *_: rates.update({loop.steps: optimizer.param_groups[0]["lr"]}))
            for x in loader:
                machine.sleep(0.1)
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
                scheduler.step()
        return rates

    world.start(script, 0)
    world.start(script, 1, at=2.0, latency=0.4)
    first, rate = min(world.run()[1].items())
    assert first > 10
    assert rate == pytest.approx(0.01 * (1 - first / 100))


@pytest.mark.slow
@pytest.mark.parametrize("habit", [*habits.EACH_STEP, *habits.EACH_EPOCH, *habits.FOREIGN])
def test_a_schedule_outlives_all_workers_that_began_it(world, habit):
    world.at(2.45, world.start(run_habit, 0, habit=habit).kill)
    world.at(4.45, world.start(run_habit, 0, at=3.0, habit=habit).kill)
    world.start(run_habit, 1, at=5.0, habit=habit)
    ((host, _),) = world.run()
    assert min(host.rates)[0] > 30
    require_rates(host, habit, lag=0 if habit in habits.EACH_STEP else 10)


@pytest.mark.integration
@pytest.mark.parametrize("habit", habits.FOREIGN)
def test_a_latecomer_reaches_the_very_step_of_another_librarys_scheduler(world, habit):
    for number in range(2):
        world.start(run_habit, number, at=1.5 * number, habit=habit, period=4, overlap=3)
    _, (host, _) = world.run()
    require_rates(host, habit, first=40)


@pytest.mark.slow
@pytest.mark.parametrize("habit", habits.BY_HAND)
def test_a_script_that_only_logs_the_runs_step_has_the_runs_rates(world, monkeypatch, habit):
    monkeypatch.setattr(habits.Host, "reads_steps", True)
    for number, (at, seconds) in enumerate([(0, 0.25), (0, 0.1), (2.5, 0.1)]):
        world.start(run_habit, number, at=at, habit=habit, seconds=seconds, period=4)
    for host, _ in world.run():
        require_rates(host, habit, lag=9, first=36)


@pytest.mark.integration
def test_a_rate_that_is_set_by_hand_stops_a_replacement_that_has_not_come_as_far(world):
    habit = habits.BY_HAND[0]
    world.at(2.45, world.start(run_habit, 0, habit=habit).kill)
    world.start(run_habit, 0, at=3.0, habit=habit)
    with pytest.raises(QuorateError, match="no worker's has kept up with the run"):
        world.run()


@pytest.mark.slow
@pytest.mark.parametrize("reads_steps", [False, True])
@pytest.mark.parametrize("habit", habits.BY_HAND)
def test_a_rate_that_is_set_by_hand_stays_when_no_script_has_come_as_far(world, monkeypatch, habit, reads_steps):
    monkeypatch.setattr(habits.Host, "reads_steps", reads_steps)
    world.at(2.45, world.start(run_habit, 0, habit=habit).kill)
    world.start(run_habit, 0, at=3.0, habit=habit)
    world.accepted.add("different rates")
    ((host, _),) = world.run()
    first = min(host.rates)[0]
    plain = habits.run_plainly(habit)[0].rates
    assert [host.rates[first + own, 0] for own in range(15)] == [plain[first - 1, 0]] * 15


@pytest.mark.integration
def test_workers_that_validate_in_turns_keep_to_a_schedule_of_epochs(world):
    def script(machine, **settings):
        model, optimizer = habits.create()
        scheduler = lr_scheduler.ExponentialLR(optimizer, 0.9)
        with quorate.distributed(model, optimizer, "local_sgd", period=2, scheduler=scheduler, **settings) as loop:
            while not loop.is_over:
                for _ in range(20):
                    machine.sleep(0.1)
                    optimizer.step()
                machine.sleep(0.35)
                scheduler.step()
        return scheduler.last_epoch

    for number in range(2):
        world.start(script, number, at=number, steps=230)
    assert world.run() == pytest.approx([11, 11], abs=1.5)


@pytest.mark.integration
@pytest.mark.parametrize("is_computed", [True, False])
def test_a_rate_that_is_computed_from_the_runs_step_is_kept(world, is_computed):
    if not is_computed:
        world.accepted.add("different rates")

    def script(machine, seconds, **settings):
        model, optimizer = habits.create()
        used = {}
        with quorate.distributed(model, optimizer, "local_sgd", steps=60, period=3, **settings) as loop:
            optimizer.register_step_pre_hook(lambda *_: used.update({loop.steps: optimizer.param_groups[0]["lr"]}))
            for own in range(60):
                step = loop.steps
                optimizer.param_groups[0]["lr"] = 1 / (1 + (step if is_computed else own))
                machine.sleep(seconds)
                optimizer.step()
        return {step: rate for step, rate in used.items() if step < 60}

    world.at(2.45, world.start(script, 0, seconds=0.1).kill)
    for number, seconds in enumerate((0.1, 0.25)):
        world.start(script, number, at=3.0, seconds=seconds)
    for used in world.run():
        if is_computed:
            assert used == pytest.approx({step: 1 / (1 + step) for step in used})
        assert max(used.values()) <= 1 / 24


@pytest.mark.integration
@pytest.mark.parametrize("loses_folder", [False, True])
def test_all_continue_the_schedule_of_the_worker_whose_checkpoint_begins_the_run(world, loses_folder):
    def script(machine, **settings):
        model, optimizer = habits.create()
        scheduler = lr_scheduler.StepLR(optimizer, 100, 0.1)
        for _ in range(0 if machine.number else 190):
            optimizer.step()
            scheduler.step()
        used = []
        with quorate.distributed(model, optimizer, "local_sgd", period=4, scheduler=scheduler, **settings):
            for _ in range(20):
                machine.sleep(0.1)
                optimizer.step()
                used.append(optimizer.param_groups[0]["lr"])
                scheduler.step()
        return used

    for number in range(2):
        world.start(script, number, steps=20, workers=2, overlap=0)
    world.at(0.65, lambda: world.crash(1.0, keeps_folder=not loses_folder))
    assert world.run() == [pytest.approx([0.005] * 10 + [0.0005] * 10)] * 2


def test_a_worker_with_another_constant_rate_follows_the_run_and_says_so(world):
    def script(machine, **settings):
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD([model.weight], torch.tensor(1.0 + machine.number))
        used = []
        with quorate.distributed(model, optimizer, "local_sgd", steps=8, period=2, overlap=0, workers=2, **settings):
            optimizer.register_step_pre_hook(lambda *_: used.append(float(optimizer.param_groups[0]["lr"])))
            for _ in range(8):
                optimizer.step()
        return used[2:], float(optimizer.param_groups[0]["lr"])

    for number in range(2):
        world.start(script, number)
    assert world.run() == [([1] * 6, 1), ([1] * 6, 2)]
    assert "the run's learning rate 1, though its script has set and sees 2" in world.machines[1].lines[-1]


@pytest.mark.parametrize(("theirs", "own"), [(4, 1), (1, 4)])
def test_workers_of_different_sizes_call_the_schedulers_of_accelerate_at_their_own_pace(theirs, own):
    def train(processes, first, common):
        _, optimizer = habits.create()
        scheduler = lr_scheduler.LambdaLR(optimizer, lambda calls: 1 - calls / (100 * processes))
        schedules = Schedules([optimizer], lambda: [scheduler], 1, processes, Findings(), pytest.fail)
        rates = []
        for made in range(30):
            rates.append((schedules.begin_step(first + made, made, common) or [optimizer.param_groups[0]["lr"]])[0])
            optimizer.step()
            for _ in range(processes):
                scheduler.step()
        return rates, schedules.describe()

    rates, _ = train(own, 30, train(theirs, 0, None)[1])
    assert rates == pytest.approx([0.05 * (1 - step / 100) for step in (29, 29, *range(32, 60))])


def test_a_scheduler_is_called_as_often_for_a_skipped_step_as_for_any_other():
    _, optimizer = habits.create()
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.99)
    schedules = Schedules([optimizer], lambda: [scheduler], 1, 1, Findings(), pytest.fail)
    for made, step in enumerate((0, 1, 2, 3, 9, 10)):
        schedules.begin_step(step, made, None)
        assert scheduler.last_epoch == 2 * step
        optimizer.step()
        scheduler.step()
        scheduler.step()


def test_a_script_that_resumes_sgd_from_its_own_checkpoint_keeps_its_rates():
    _, optimizer = habits.create()
    optimizer.state[optimizer.param_groups[0]["params"][0]] = {"momentum_buffer": None}
    schedules = Schedules([optimizer], list, 1, 1, Findings(), pytest.fail)
    common = Schedule(step=59, made=59, is_by_hand=True, rates=(0.05, 0.02))
    schedules.begin_step(60, 0, common)
    optimizer.param_groups[0]["lr"] = 0.04
    assert schedules.begin_step(61, 1, common) is None


def test_a_run_of_version_0_5_continues_its_schedulers():
    _, optimizer = habits.create()
    schedulers = [lr_scheduler.ExponentialLR(optimizer, 0.9), lr_scheduler.StepLR(optimizer, 1, 0.5)]
    stored = _read_pace({"origin 0": 0, "rate 0": 1.0, "origin 1": 0, "rate 1": 0.1})
    assert Schedules([optimizer], lambda: schedulers, 1, 1, Findings(), pytest.fail).begin_step(25, 0, stored) is None
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.05 * 0.9**25 * 0.5**2)


@pytest.mark.parametrize(("rate", "warnings"), [(0.25, [0, 0, 0, 1, 1]), (0.48, [0] * 5)])
def test_a_rate_far_from_the_runs_gets_one_line_in_the_fourth_step_after_a_resume(rate, warnings):
    weight = torch.zeros(1)
    optimizer = torch.optim.Adam([weight], 0.5)
    optimizer.state[weight]["step"] = 20
    lines = []
    schedules = Schedules([optimizer], list, 2, 1, Findings(), pytest.fail, lines.append)
    for made, count in enumerate(warnings):
        assert schedules.begin_step(20 + made, made, Schedule(step=19, made=19, rates=(rate,))) == (rate,)
        assert len(lines) == count


@pytest.mark.parametrize(("source", "step", "warnings"), [(2, 23, 1), (2, 22, 0), (3, 23, 0)])
def test_a_latecomer_is_warned_when_its_epochs_have_become_the_runs(source, step, warnings):
    optimizer = torch.optim.SGD([torch.zeros(1)], 0.5)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    lines = []
    schedules = Schedules([optimizer], lambda: [scheduler], 2, 1, Findings(), lines.append)
    schedules.begin_step(20, 0, None)
    schedules.begin_step(24, 1, Schedule(step=step, rates=(0.5,), sources=(source,)))
    assert sum("counts the epochs of this worker" in each for each in lines) == warnings


@pytest.mark.parametrize(
    ("source", "steps", "takes_over"),
    [(2, [0], False), (2, [0, 1], False), (3, [0, 1], True), (2, [5], True), (2, [0, 1, 0], True)],
)
def test_the_source_takes_over_a_schedule_only_as_a_replacement_or_after_a_return(source, steps, takes_over):
    optimizer = torch.optim.SGD([torch.zeros(1)], 0.5)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 100)
    schedules = Schedules([optimizer], lambda: [scheduler], 2, 1, Findings(), print)
    for made, step in enumerate(steps):
        common = Schedule(step=step, rates=(0.5,), numbers={"0.last_epoch": 7}, sources=(source,))
        schedules.begin_step(step, made, common)
    assert scheduler.last_epoch == (7 if takes_over else 0)


def build_linear_schedule(worker):
    _, optimizer = habits.create()
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 100)
    return optimizer, scheduler, Schedules([optimizer], lambda: [scheduler], worker, 1, Findings(), pytest.fail)


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize(("first", "exact_from"), [(0, 0), (20, 24)], ids=["from the start", "latecomer"])
def test_a_schedule_from_a_later_step_does_not_put_a_worker_ahead(first, exact_from):
    """After a server's restart, a source sends its update again, with the schedule of the step that it has reached."""
    optimizer, scheduler, source = build_linear_schedule(0)
    plain, described = [], []
    for step in range(40):
        source.begin_step(step, step, None)
        plain.append(optimizer.param_groups[0]["lr"])
        described.append(source.describe().model_copy(update={"sources": (0,)}))
        optimizer.step()
        scheduler.step()

    optimizer, scheduler, own = build_linear_schedule(1)
    used = {}
    for step in range(first, 40):
        common = None if step < 10 else described[9 if step < 20 else 24]
        rates = own.begin_step(step, step - first, common)
        used[step] = optimizer.param_groups[0]["lr"] if rates is None else rates[0]
        optimizer.step()
        scheduler.step()
    assert [used[step] for step in range(exact_from, 40)] == pytest.approx(plain[exact_from:])
    assert all(used[step] == pytest.approx(plain[24]) for step in range(first, exact_from))
