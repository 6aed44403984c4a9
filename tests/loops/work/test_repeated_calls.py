"""Schedulers of any class, averaged models and running statistics, against the same loop without `split_work`."""

from __future__ import annotations

import io
import warnings
from contextlib import contextmanager

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR, LambdaLR, LRScheduler
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from tqdm import tqdm

import quorate
from tests.loops.work.stand_ins import Worker


class Decay:
    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.calls = 0

    def step(self):
        self.calls += 1
        self.optimizer.param_groups[0]["lr"] = 1 / self.calls

    def state_dict(self):
        return {name: each for name, each in vars(self).items() if name != "optimizer"}


class Dampening:
    """Scales the rates that another scheduler sets within its context."""

    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.calls = 0
        self.rate = optimizer.param_groups[0]["lr"]

    def dampen(self):
        self.calls += 1
        self.optimizer.param_groups[0]["lr"] *= min(1, self.calls / 50)

    @contextmanager
    def dampening(self):
        self.optimizer.param_groups[0]["lr"] = self.rate
        yield
        self.rate = self.optimizer.param_groups[0]["lr"]
        self.dampen()


class Forwarding(LRScheduler):
    def __init__(self, optimizer, inner):
        self.inner = inner
        super().__init__(optimizer)

    def get_lr(self):
        if self.last_epoch:
            self.inner.step()
        return self.inner.get_last_lr()


def use_own_class(optimizer):
    scheduler = Decay(optimizer)
    return [scheduler], lambda: scheduler.step()


def use_context(optimizer):
    inner = ExponentialLR(optimizer, 0.97)
    outer = Dampening(optimizer)

    def advance():
        with outer.dampening():
            inner.step()

    return [inner, outer], advance


def use_nested(optimizer):
    inner = ExponentialLR(optimizer, 0.97)
    outer = Forwarding(optimizer, inner)
    return [inner, outer], outer.step


def list_rates(use, split, is_given):
    worker = Worker(gain=3.5)
    schedulers, advance = use(worker.optimizer)
    rates = {}
    with worker.open(schedulers if is_given else ()):
        for step in split(range(70)):
            rates[step] = worker.optimizer.param_groups[0]["lr"]
            worker.optimizer.step()
            advance()
    assert worker.link.warnings == []
    assert worker.clock.made < 30 or split is iter
    return rates


@pytest.mark.parametrize("is_given", [True, False])
@pytest.mark.parametrize("use", [use_own_class, use_context, use_nested])
def test_the_rate_at_each_count_is_one_machines(use, is_given):
    assert list_rates(use, quorate.split_work, is_given) == list_rates(use, iter, is_given)


def test_a_scheduler_that_is_made_for_each_pass_is_followed():
    worker = Worker()
    with worker.open():
        for _ in range(3):
            scheduler = LambdaLR(worker.optimizer, lambda step: 1)
            for _ in quorate.split_work(range(30)):
                worker.optimizer.step()
                scheduler.step()
            assert scheduler.last_epoch == 30


def test_a_scheduler_that_makes_the_step_gets_the_calls_of_one_machine():
    class Noam(Decay):
        def step(self):
            super().step()
            self.optimizer.step()

    worker = Worker(gain=2)
    scheduler = Noam(worker.optimizer)
    with worker.open():
        for _ in quorate.split_work(range(60)):
            scheduler.step()
    assert (scheduler.calls, worker.clock.made) == (60, 31)
    assert worker.link.warnings == []


def test_repeated_calls_do_not_renew_the_scripts_own_warnings():
    worker = Worker()
    scheduler = ExponentialLR(worker.optimizer, 0.9)
    with warnings.catch_warnings(record=True, action="default") as caught, worker.open([scheduler]):
        for step in quorate.split_work(range(60)):
            worker.optimizer.step()
            scheduler.step()
            if step:
                warnings.warn("the script's own", stacklevel=1)
    assert len(caught) == 1


@pytest.mark.parametrize(("first", "period"), [(0, 1), (40, 1), (0, 6)])
def test_an_averaged_model_gets_the_updates_of_one_machine(first, period):
    def train(split):
        worker = Worker()
        nn.init.zeros_(worker.model.weight)
        average = AveragedModel(worker.model, multi_avg_fn=get_ema_multi_avg_fn(0.98))
        with worker.open():
            for step in split(range(120)):
                worker.step()
                nn.init.constant_(worker.model.weight, step)
                if step >= first and step % period == 0:
                    average.update_parameters(worker.model)
        assert worker.link.warnings == []
        return int(average.n_averaged), average.module.weight.item()

    count, weight = train(iter)
    assert train(quorate.split_work) == (count, pytest.approx(weight, rel=0.03))


@pytest.mark.parametrize("gain", [1.5, 3, 7])
def test_running_statistics_forget_by_the_clock_and_the_script_sees_its_own_momentum(gain):
    def train(split):
        worker = Worker(gain, model=nn.BatchNorm1d(1, momentum=0.01))
        with worker.open():
            for _ in split(range(100)):
                worker.model(torch.tensor([[9.0], [11.0]]))
                worker.step()
                assert worker.model.momentum == 0.01
        return worker.model.running_mean.item()

    assert train(quorate.split_work) == pytest.approx(train(iter), rel=0.03)


@pytest.mark.parametrize("gain", [1.5, 4])
@pytest.mark.parametrize(
    "find_amount",
    [
        lambda index, bar: 1,
        lambda index, bar: 8 if index < 29 else 3,
        lambda index, bar: quorate.iteration_weight(),
        lambda index, bar: (index + 1 - bar.n) % 30,
        lambda index, bar: 30 * (index == 29),
    ],
    ids=["one", "samples", "weighted", "to the count", "once"],
)
def test_a_bar_that_the_body_moves_ends_where_it_does_on_one_machine(find_amount, gain):
    def train(split):
        worker = Worker(gain)
        whole = tqdm(file=io.StringIO())
        ends = []
        with worker.open():
            for _ in range(3):
                with tqdm(file=io.StringIO()) as bar:
                    for index in split(range(30)):
                        worker.step()
                        whole.update(find_amount(index, whole))
                        bar.update(find_amount(index, bar))
                ends.append((whole.n, bar.n))
        assert worker.link.warnings == []
        return ends

    assert train(quorate.split_work) == train(iter)


def test_a_bar_around_the_pass_is_not_moved_twice():
    worker = Worker()
    with worker.open():
        bar = tqdm(quorate.split_work(range(30)), file=io.StringIO(), mininterval=0, miniters=1)
        for index in bar:
            assert bar.n == index
            worker.step()
