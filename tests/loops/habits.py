"""Small scripts with the habits of well-known public ones.

Each takes a `Host`, makes `STEPS` steps, and returns the model that it has saved last. All workers have the same data,
so their average is the model of plain PyTorch.
"""

from __future__ import annotations

import copy
import io
import math
from contextlib import contextmanager, nullcontext

import torch
from torch import nn
from torch.optim import lr_scheduler

STEPS, EPOCHS, BATCHES = 60, 6, 10
_DATA = torch.randn(BATCHES + 1, 8, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
TRAIN, HELD_OUT = _DATA[:-1], _DATA[-1]


class Host:
    """Runs a script in plain PyTorch, or within `enclose(model, optimizers, **objects)`, and records what it does."""

    reads_steps = False
    """Whether the script reads `loop.steps`, as for its log."""

    def __init__(self, enclose=None, pause=lambda: None):
        self._enclose = enclose or (lambda *_, **__: nullcontext())
        self.pause = pause
        self.rates = {}
        """The rates in each of the run's steps, by that step and the optimizer's number."""
        self.metric = None

    @contextmanager
    def distribute(self, model, *optimizers, **objects):
        with self._enclose(model, list(optimizers), **objects) as self.loop:
            self._made = [0] * len(optimizers)
            for number, optimizer in enumerate(optimizers):
                optimizer.register_step_pre_hook(lambda each, *_, number=number: self._note_rates(number, each))
            yield
        self.final = copy.deepcopy(model.state_dict())

    def _note_rates(self, number, optimizer):
        run = self.loop._server.processes if hasattr(self.loop, "_server") else None
        counter = (self.loop, "steps") if self.reads_steps else (run, "step")
        step = getattr(*counter, self._made[number])
        self._made[number] += 1
        if self.loop is None or not self.loop.is_over:
            self.rates[step, number] = [group["lr"] for group in optimizer.param_groups]

    def train(self, model, batch, *optimizers):
        self.pause()
        model.train().zero_grad()
        compute_loss(model, batch).backward()
        for each in optimizers:
            each.step()

    @torch.no_grad()
    def validate(self, model):
        self.metric = float(compute_loss(model.eval(), HELD_OUT))
        return self.metric


def compute_loss(model, batch):
    return (model(batch) - batch[:, :1] * batch[:, 1:2]).square().mean()


def create():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1)).double()
    groups = [{"params": model[0].parameters()}, {"params": model[2].parameters(), "lr": 0.02}]
    return model, torch.optim.SGD(groups, 0.05)


def save(value):
    file = io.BytesIO()
    torch.save(value, file)
    with torch.serialization.safe_globals([nn.Sequential, nn.Linear, nn.Tanh]):
        return torch.load(io.BytesIO(file.getvalue()))


def count_and_set_the_rate_by_hand(host):
    """An endless loop that saves at its top, and so makes one more step after its last save."""
    model, optimizer = create()
    step = 0
    with host.distribute(model, optimizer):
        while step <= STEPS:
            for group in optimizer.param_groups:
                group["lr"] = 0.05 * min((step + 1) / 5, 0.55 + 0.45 * math.cos(math.pi * step / STEPS))
            if step % 20 == 0:
                host.validate(model)
                saved = save({"model": model.state_dict(), "optimizer": optimizer.state_dict()})
            host.train(model, TRAIN[step % BATCHES], optimizer)
            step += 1
    return saved["model"]


def run_epochs(host, model, optimizers, after_step=None, after_epoch=None, **objects):
    with host.distribute(model, *optimizers, **objects):
        for epoch in range(EPOCHS):
            for number, batch in enumerate(TRAIN):
                host.train(model, batch, *optimizers)
                if after_step:
                    after_step(epoch + (number + 1) / BATCHES)
            host.validate(model)
            if after_epoch:
                after_epoch(epoch + 1)
            saved = save(model)
    return saved.state_dict()


def decay_in_each_epoch(host):
    model, optimizer = create()
    scheduler = lr_scheduler.StepLR(optimizer, 2, 0.5)
    return run_epochs(host, model, [optimizer], after_epoch=lambda _: scheduler.step(), scheduler=scheduler)


def decay_on_a_plateau(host):
    model, optimizer = create()
    scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=1, threshold=0.9)
    return run_epochs(host, model, [optimizer], after_epoch=lambda _: scheduler.step(host.metric), scheduler=scheduler)


def decay_by_hand_in_each_epoch(host):
    model, optimizer = create()

    def decay(_):
        for group in optimizer.param_groups:
            group["lr"] *= 0.6

    return run_epochs(host, model, [optimizer], after_epoch=decay)


def call_the_scheduler_twice_in_each_step(host):
    model, optimizer = create()
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.99)
    return run_epochs(host, model, [optimizer], lambda _: (scheduler.step(), scheduler.step()), scheduler=scheduler)


def chain_two_schedulers(host):
    model, optimizer = create()
    parts = [lr_scheduler.LinearLR(optimizer, total_iters=8), lr_scheduler.ExponentialLR(optimizer, 0.98)]
    scheduler = lr_scheduler.ChainedScheduler(parts)
    return run_epochs(host, model, [optimizer], lambda _: scheduler.step(), scheduler=scheduler)


def warm_up_and_then_anneal(host):
    model, optimizer = create()
    parts = [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, STEPS)]
    scheduler = lr_scheduler.SequentialLR(optimizer, parts, [5])
    return run_epochs(host, model, [optimizer], lambda _: scheduler.step(), scheduler=scheduler)


def run_one_cycle(host):
    """Its scheduler raises if it is called too often."""
    model, optimizer = create()
    scheduler = lr_scheduler.OneCycleLR(optimizer, 0.05, STEPS, cycle_momentum=False)
    return run_epochs(host, model, [optimizer], lambda _: scheduler.step(), scheduler=scheduler)


def tell_the_scheduler_the_epoch(host):
    model, optimizer = create()
    scheduler = lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 8)
    return run_epochs(host, model, [optimizer], scheduler.step, scheduler=scheduler)


class OwnScheduler:
    """No class of PyTorch, but it counts its calls."""

    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.calls = 0

    def step(self, _):
        self.calls += 1
        for group in self.optimizer.param_groups:
            group["lr"] = 0.05 / (1 + self.calls / 50)


def use_another_library(host):
    model, optimizer = create()
    scheduler = OwnScheduler(optimizer)
    return run_epochs(host, model, [optimizer], scheduler.step, scheduler=scheduler)


def step_two_optimizers(host):
    model, _ = create()
    optimizers = [torch.optim.SGD(model[0].parameters(), 0.05), torch.optim.SGD(model[2].parameters(), 0.02)]
    schedulers = [lr_scheduler.ExponentialLR(each, gamma) for each, gamma in zip(optimizers, (0.99, 0.97), strict=True)]
    return run_epochs(host, model, optimizers, lambda _: [each.step() for each in schedulers], scheduler=schedulers)


def skip_steps_that_overflow(host):
    model, optimizer = create()
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 100)
    scaler = torch.amp.GradScaler("cpu")
    with host.distribute(model, optimizer, scheduler=scheduler, scaler=scaler):
        for step in range(STEPS):
            host.pause()
            optimizer.zero_grad()
            loss = compute_loss(model, TRAIN[step % BATCHES])
            scaler.scale(loss * (math.inf if step in (1, STEPS - 1) else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
        host.validate(model)
        return save(model.state_dict())


class Milestones:
    """Another library's scheduler that is called before each step, and remembers between which milestones it is."""

    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.calls = 0
        self.index = 0

    def __call__(self):
        steps, rates = (0, 10, 35, 1000), (0.0, 0.05, 0.02, 0.0)
        while not steps[self.index] <= self.calls < steps[self.index + 1]:
            self.index += 1
        part = (self.calls - steps[self.index]) / (steps[self.index + 1] - steps[self.index])
        for group in self.optimizer.param_groups:
            group["lr"] = rates[self.index] + part * (rates[self.index + 1] - rates[self.index])
        self.calls += 1

    def state_dict(self):
        return {"calls": self.calls}


def call_the_scheduler_before_each_step(host):
    model, optimizer = create()
    scheduler = Milestones(optimizer)
    with host.distribute(model, optimizer, scheduler=scheduler):
        for step in range(STEPS):
            scheduler()
            host.train(model, TRAIN[step % BATCHES], optimizer)
        host.validate(model)
        return save(model.state_dict())


def reload_the_best_module(host):
    """It pickles the whole module, and reports the metric of that file after the loop."""
    model, optimizer = create()
    best = math.inf
    with host.distribute(model, optimizer):
        for _ in range(EPOCHS):
            for batch in TRAIN:
                host.train(model, batch, optimizer)
            if float(compute_loss(model.eval(), TRAIN.flatten(0, 1)).detach()) <= best:
                best = float(compute_loss(model, TRAIN.flatten(0, 1)).detach())
                saved = save(model)
    host.validate(saved)
    return saved.state_dict()


def alternate_two_networks(host):
    """Each has its own backward pass and step, and the second one's pass also reaches the first."""
    model, _ = create()
    critic, maker = torch.optim.SGD(model[2].parameters(), 0.02), torch.optim.SGD(model[0].parameters(), 0.05)
    with host.distribute(model, critic, maker):
        for step in range(STEPS):
            host.pause()
            for optimizer in (critic, maker):
                optimizer.zero_grad()
                compute_loss(model.train(), TRAIN[step % BATCHES]).backward()
                optimizer.step()
        host.validate(model)
        return save(model.state_dict())


def anneal_in_each_rollout(host):
    """It has no loader, makes many steps at one rate, and follows the model with a second network."""
    model, optimizer = create()
    target = copy.deepcopy(model)
    with host.distribute(model, optimizer):
        for rollout in range(EPOCHS):
            optimizer.param_groups[0]["lr"] = 0.05 * (1 - rollout / EPOCHS)
            with torch.no_grad():
                model(HELD_OUT)
            for batch in TRAIN:
                host.train(model, batch, optimizer)
            for theirs, own in zip(target.parameters(), model.parameters(), strict=True):
                theirs.data.copy_(own.data)
    host.validate(target)
    return save(target.state_dict())


def swap_in_other_weights_to_save(host):
    """As with a moving average, it writes them into the model through `data`, and then restores the model's."""
    model, optimizer = create()
    with host.distribute(model, optimizer):
        for _ in range(EPOCHS):
            for batch in TRAIN:
                host.train(model, batch, optimizer)
            stored = [each.detach().clone() for each in model.parameters()]
            for each in model.parameters():
                each.data.mul_(2)
            saved = save(model.state_dict())
            for each, values in zip(model.parameters(), stored, strict=True):
                each.data.copy_(values)
        host.validate(model)
    return {name: each / 2 for name, each in saved.items()}


EACH_STEP = (
    chain_two_schedulers,
    warm_up_and_then_anneal,
    run_one_cycle,
    step_two_optimizers,
    call_the_scheduler_twice_in_each_step,
)
EACH_EPOCH = (decay_in_each_epoch, decay_on_a_plateau)
BY_HAND = (count_and_set_the_rate_by_hand, tell_the_scheduler_the_epoch, decay_by_hand_in_each_epoch)
FOREIGN = (use_another_library, call_the_scheduler_before_each_step)
OTHERS = (reload_the_best_module, alternate_two_networks, anneal_in_each_rollout, swap_in_other_weights_to_save)
ALL = (*EACH_STEP, *EACH_EPOCH, *BY_HAND, *FOREIGN, *OTHERS, skip_steps_that_overflow)


def run_plainly(habit):
    """Return the host and the saved model of one plain process."""
    host = Host()
    return host, habit(host)
