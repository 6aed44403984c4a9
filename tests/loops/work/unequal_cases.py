"""`split_work` with `auto` in a process group of three, whose machines are unequal."""

from __future__ import annotations

import io
import time
from contextlib import contextmanager, redirect_stderr
from functools import partial

import pytest
import torch
import torch.distributed as dist

import quorate
from quorate.programs.auto_choice import choice, crew
from quorate.programs.local_steps import roster
from tests.integrations.launch import accept_own_models, run_cases
from tests.loops import habits
from tests.loops.transports import gather, join
from tests.loops.work import scripts
from tests.loops.work.scripts import Noise

STEP = 0.01
distribute = partial(quorate.distributed, program="auto")


@contextmanager
def with_speeds(slowness, slowdowns=(1.0, 1.0, 1.0), rate=1e6, knows_data=True):
    """Let `auto` measure exact speeds, whatever the load. Yield a step's pause, and a function for rank 0's output."""

    async def measure_links(node, training, timings):
        return timings.with_links(0.0, max(slowdowns) / rate)

    async def measure_each_link(node, training, timings):
        return timings.with_links(0.0, 1 / rate), list(slowdowns)

    rank = join()
    with pytest.MonkeyPatch.context() as patch, redirect_stderr(io.StringIO()) as output:
        patch.setattr(choice, "measure_links", measure_links)
        patch.setattr(crew, "measure_each_link", measure_each_link)
        patch.setattr(crew.Crew, "step_seconds", property(lambda _: 100.0 * slowness[rank]))
        patch.setattr(choice, "_STREAMED_SECONDS", 1e9)
        patch.setattr(choice, "_COSTLY_CHECK", 1e9)
        patch.setattr(crew, "_MOST_DELAYED", 100)
        if knows_data:
            patch.setattr(crew.Crew, "has_verdict", property(lambda _: True, lambda *_: None), raising=False)
        yield lambda: time.sleep(STEP * (slowness[rank] - 1)), lambda: gather(output.getvalue())[0]


def case_a_slow_worker_sits_out_steps_but_misses_no_event(folder):
    for script, slowness in zip(scripts.ALL, ([4, 1, 1], [1, 1, 4], [1, 4, 4]), strict=True):
        plain = script()
        with with_speeds(slowness) as (pause, read_output):
            results = gather(script(join(), partial(distribute, divide=False), pause))
        assert "the other workers don't wait for rank" in read_output(), read_output()
        assert all(each.events == plain.events for each in results), (script, results, plain.events)
        assert results[slowness.index(4)].made < results[slowness.index(1)].made < plain.made, results
        assert len({each.decayed for each in results}) == 1
        # On a busy machine the pause slows a worker less than `auto` is told, and its further steps decay, too.
        announced = results[slowness.index(1)].made * sum(1 / each for each in slowness)
        excess = max(1, sum(each.made for each in results) / announced)
        assert 0.9 * plain.decayed**excess < results[0].decayed < 1.1 * plain.decayed, results


def case_a_slow_worker_validates_and_saves_the_common_model_in_the_steps_that_it_sits_out(folder):
    seen = []
    with with_speeds([4, 1, 1]) as (pause, read_output):
        run = Noise(join(), 100, pause)
        with distribute(run.model, run.optimizer):
            for step in quorate.split_work(range(100)):
                if step % 13 == 0:
                    seen.append(run.model.eval()[0].sum().item())
                    run.model.train()
                run.step()
                if step % 11 == 0:
                    seen.append(run.model.state_dict()["0"].sum().item())
    assert "don't wait for rank 0" in read_output(), read_output()
    assert gather(seen) == [seen] * 3


def case_the_scripts_own_collectives_meet_and_a_checkpoint_resumes(folder):
    def train(run, first, last):
        with distribute(run.model, run.optimizer) as loop:
            for step in quorate.split_work(range(first, last)):
                run.step()
                if step % 20 == 19:
                    assert gather(step) == [step] * 3
                    with loop.common():
                        assert len(set(gather(run.model[0].sum().item()))) == 1
                        saved = habits.save([run.model.state_dict(), run.optimizer.state_dict()])
                if step == 37:
                    own = gather(run.model[1].item())
                    with loop.averaged():
                        assert run.model[1].item() == pytest.approx((own[0] + own[1]) / 2)
                if step == 45:
                    loop.synchronize()
        return saved

    with with_speeds([1, 1, 4]) as (pause, read_output):
        model, optimizer = train(Noise(join(), 140, pause), 0, 80)
        resumed = Noise(join(), 140, pause)
        resumed.model.load_state_dict(model)
        resumed.optimizer.load_state_dict(optimizer)
        train(resumed, 80, 140)
    assert read_output().count("don't wait for rank 2") == 2, read_output()


def case_with_a_collective_in_each_step_all_wait_and_are_told_why(folder):
    with with_speeds([1, 1, 3]) as (pause, read_output):
        run = Noise(join(), 30, pause)
        with distribute(run.model, run.optimizer):
            for _ in quorate.split_work(range(30)):
                run.step()
                dist.all_reduce(torch.ones(1))
    assert "since the script makes a collective call in each step" in read_output(), read_output()
    assert "don't wait" not in read_output()


class Logger:
    def __init__(self):
        self.values = []

    def add(self):
        self.values.append(0.0)
        if len(self.values) % 9 == 0:
            self.flush()

    @torch.no_grad()
    def flush(self):
        dist.all_reduce(torch.ones(1))


def case_a_logger_that_reduces_by_its_own_counter_does_not_hang(folder):
    logger = Logger()
    with with_speeds([1, 1, 3]) as (pause, read_output):
        run = Noise(join(), 40, pause)
        with distribute(run.model, run.optimizer):
            for _ in quorate.split_work(range(40)):
                run.step()
                logger.add()
    assert "don't wait for rank 2" in read_output(), read_output()
    assert gather(len(logger.values)) == [40] * 3


@pytest.mark.slow
def case_data_that_are_not_known_to_be_the_same_wait_for_the_verdict(folder):
    loader = torch.utils.data.DataLoader(torch.ones(60))
    for data, says in ((loader, "assumed to be alike"), (enumerate(range(0, 120, 2)), "until it is clear")):
        with with_speeds([1, 1, 3], knows_data=False) as (pause, read_output):
            run = Noise(join(), 60, pause)
            with distribute(run.model, run.optimizer):
                for _ in quorate.split_work(data):
                    run.step()
        assert says in read_output(), read_output()


def case_the_roles_follow_the_speeds(folder):
    slowness = [1, 1, 1]
    with with_speeds(slowness, knows_data=False) as (pause, read_output):
        run = Noise(join(), 200, pause)
        with distribute(run.model, run.optimizer):
            for step in quorate.split_work(range(200)):
                slowness[1] = 4 if 10 <= step < 140 else 1
                run.step()
    said = read_output()
    assert (
        said.index("their data are alike") < said.index("don't wait for rank 1") < said.index("in every step again")
    ), said


def case_each_step_of_a_worker_on_a_thin_link_counts_as_a_leaders(folder):
    rank = join()
    model = torch.nn.ParameterList([torch.zeros(4096, 3)])
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    with with_speeds([1, 1, 1], (1, 1, 12), rate=40.0) as (_, read_output), pytest.MonkeyPatch.context() as patch:
        patch.setattr("quorate.programs.scaling.rule.find_trust", lambda _, lag: 0.5 if lag else 1.0)
        patch.setattr("quorate.programs.scaling.rule.find_gain", lambda *_: 1.0)
        patch.setattr(roster, "FOLLOWING_MARGIN", 0.5)
        # On a busy machine, it could otherwise sit out the only step that has a gradient.
        patch.setattr("quorate.programs.local_steps.followers.FollowerAverager.is_behind", lambda _: False)
        with distribute(model, optimizer):
            for step in quorate.split_work(range(100)):
                optimizer.zero_grad()
                (model[0][:, rank].sum() * (step == 20)).backward()  # with momentum, it moves them by 1 in all
                optimizer.step()
    assert "don't wait for rank 2. It makes 100%" in read_output(), read_output()
    assert model[0].mean(0).tolist() == pytest.approx([-0.4, -0.4, -0.2], abs=0.02)


@pytest.mark.slow
def case_equal_data_with_few_directions_are_not_taken_for_different_ones(folder):
    basis = torch.randn(10, 512, generator=torch.Generator().manual_seed(0))
    for seed in range(4):
        generator = torch.Generator().manual_seed(10 * seed + join())
        run = Noise(join(), 110)
        with with_speeds([1, 1, 1]) as (_, read_output), distribute(run.model, run.optimizer):
            for _ in quorate.split_work(range(110)):
                run.step(3 * torch.randn(10, generator=generator) @ basis)
        assert "data differ" not in read_output()


def case_different_data_raise_no_clock_and_end_the_stream_also_on_a_slow_worker(folder):
    own = 3 * torch.randn(512, generator=torch.Generator().manual_seed(10 + join()))
    run = Noise(join(), 160)
    with with_speeds([1, 1, 4], knows_data=False) as (_, read_output), distribute(run.model, run.optimizer) as loop:
        for _ in quorate.split_work(range(160)):
            run.step(own)
        assert loop.gain < 1.2
    assert "don't wait" not in read_output()
    assert "share their gradients" in read_output(), read_output()
    assert "the workers' data differ" in read_output(), read_output()


@pytest.mark.slow
def case_on_a_thin_link_adam_streams_to_the_minimum_of_the_mean_loss(folder):
    model = torch.nn.ParameterList([torch.zeros(3072)])
    optimizer = torch.optim.Adam(model.parameters(), 0.02)
    target = 3.0 * (torch.randperm(3072, generator=torch.Generator().manual_seed(0)) % 3 == join())
    with with_speeds([1, 1, 1], rate=12.0) as (_, read_output), distribute(model, optimizer):
        for _ in quorate.split_work(range(340)):
            optimizer.zero_grad()
            (model[0] - target - 0.3 * torch.randn(3072)).square().sum().backward()
            optimizer.step()
    assert "the workers' data differ" in read_output(), read_output()
    assert "synchronous_sgd" not in read_output(), read_output()
    assert model[0].mean().item() == pytest.approx(1.0, abs=0.1)


if __name__ == "__main__":
    accept_own_models()
    run_cases(globals())
