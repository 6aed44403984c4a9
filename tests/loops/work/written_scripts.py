"""Scripts for one machine that are written from parts: ways to compute a loss, to step, and to count."""

from __future__ import annotations

import random
from collections import Counter, deque
from contextlib import nullcontext
from math import sqrt
from statistics import stdev
from textwrap import dedent, indent
from types import SimpleNamespace
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

import quorate

EPOCHS, STEPS = 2, 14
_DRAWS = torch.Generator().manual_seed(0)
TEXTS = [torch.randint(8, (int(length),), generator=_DRAWS) for length in torch.randint(3, 9, (200,), generator=_DRAWS)]


class AddLoss(torch.autograd.Function):
    """Gives an auxiliary loss a gradient of 1, whatever arrives, as mixtures of experts do."""

    @staticmethod
    def forward(context, hidden, auxiliary):
        return hidden.clone()

    @staticmethod
    def backward(context, gradient):
        return gradient, gradient.new_ones(())


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Embedding(8, 6), nn.Linear(6, 6), nn.Tanh())
        self.head = nn.Linear(6, 8)

    def forward(self, text, state=None):
        hidden = self.body(text) if state is None else self.body(text) + state
        return {"logits": self.head(hidden), "hidden": hidden}


# What computes `loss` from `text` and `target`, and calls `backward`; each with its frequency.
LOSSES = {
    "plain": (6, "loss = cross_entropy(model(text)['logits'], target)\nbackward(loss / count)"),
    "in place": (
        2,
        "out = model(text)\nout['logits'] /= 2\nloss = cross_entropy(out.pop('logits'), target)\nbackward(loss)",
    ),
    "parts": (
        2,
        "loss = cross_entropy(model.head(model.body(text) * (1 + index % 3)), target)\nbackward(loss / count)",
    ),
    "chained modules": (3, "loss = cross_entropy(model.head(model.body(text)), target)\nbackward(loss / count)"),
    "by index": (3, "loss = cross_entropy(model(text)['logits'], target)\nbackward(loss * [1, 1, 0.1][index % 3])"),
    "by tokens": (
        3,
        "loss = cross_entropy(model(text)['logits'], target)\nbackward(loss * len(text))\ntokens += len(text)",
    ),
    "chunks": (
        3,
        """
        hidden = model.body(text)
        kept = hidden.detach().requires_grad_()
        loss = 0
        for rows, labels in zip(kept.chunk(2), target.chunk(2)):
            part = cross_entropy(model.head(rows), labels) / 2
            backward(part)
            loss += part.detach()
        hidden.backward(kept.grad)
        """,
    ),
    "clamping hook": (
        2,
        """
        logits = model(text)['logits']
        logits.register_hook(lambda gradient: gradient.clamp(-0.05, 0.05))
        loss = cross_entropy(logits, target)
        backward(loss)
        """,
    ),
    "auxiliary": (
        2,
        """
        out = model(text)
        loss = cross_entropy(AddLoss.apply(out['logits'], out['hidden'].square().mean()), target)
        backward(loss / count)
        """,
    ),
    "gradient penalty": (
        1,
        """
        out = model(text)
        loss = cross_entropy(out['logits'], target)
        (slope,) = torch.autograd.grad(loss, model.head.weight, create_graph=True)
        backward(loss + slope.square().sum())
        """,
    ),
    "collected activations": (
        1,
        """
        loss = cross_entropy(model(text)['logits'], target)
        backward(loss + activations.pop().square().mean())
        """,
    ),
    "baseline": (
        1,
        """
        loss = cross_entropy(model(text)['logits'], target)
        backward(loss * (loss.item() - baseline))
        baseline = 0.5 * baseline + 0.5 * loss.item()
        """,
    ),
    "late baseline": (
        0.5,
        """
        loss = cross_entropy(model(text)['logits'], target)
        backward(loss * (baseline if epoch else 1))
        baseline = loss.item()
        """,
    ),
    "late weights": (1, "loss = cross_entropy(model(text)['logits'], target)\nbackward(loss / (1 + epoch * index))"),
    "counting hook": (0.5, "loss = cross_entropy(model(text)['logits'], target)\nbackward(loss / counters['calls'])"),
    "recurrent": (
        1,
        """
        out = model(text, state)
        state = out['hidden'].detach().mean(0)
        loss = cross_entropy(out['logits'], target)
        backward(loss / count)
        """,
    ),
}
PENALTIES = {
    "none": "",
    "own pass": "if index % 7 == 6: backward(0.1 * model.head.weight.abs().sum())",
    "once": "if epoch == 1 and index == 9: backward(model.head.bias.square().sum())",
}
# The condition of a step.
CADENCES = {
    "index": "(index + 1) % count == 0",
    "from zero": "index % count == 0",
    "short last group": "(index + 1) % count == 0 or index + 1 == len(data)",
    "own counter": "counters['deep'][0]['batches'] % count == 0",
    "divmod": "divmod(index + 1, count)[1] == 0",
    "inner loop": "True",
}
HEADERS = ["split(enumerate(data))", "enumerate(split(data))", "zip(range(999), split(data))"]
LOADERS = [
    "texts",
    "DataLoader(texts, None)",
    "DataLoader(texts, None, True, generator=torch.Generator().manual_seed(1))",
]
SCHEDULES = [
    "scheduler.step()",
    "optimizer.param_groups[0]['lr'] = 0.05 * 0.99 ** trainer.state['steps']",
    "if trainer.state['steps'] in (5, 17): optimizer.param_groups[0]['lr'] /= 2",
]


class Parts(NamedTuple):
    """`count` micro-batches make a step, and `rest` are left at the end of an epoch."""

    loss: str = "plain"
    penalty: str = "none"
    cadence: str = "index"
    header: str = HEADERS[0]
    loader: str = LOADERS[0]
    schedule: str = SCHEDULES[0]
    count: int = 4
    rest: int = 0
    clips: bool = False
    zeroes: str = "optimizer.zero_grad()"
    reduces: bool = False
    optimizer: str = "SGD"

    @classmethod
    def draw(cls, seed):
        draws = random.Random(seed)
        loss = draws.choices(list(LOSSES), [frequency for frequency, _ in LOSSES.values()])[0]
        choices = [draws.choice(list(each)) for each in (PENALTIES, CADENCES, HEADERS, LOADERS, SCHEDULES)]
        count = draws.choice([2, 4, 6, 8])
        zeroes = draws.choice(["optimizer.zero_grad()", "model.zero_grad(set_to_none=False)"])
        flags = (draws.random() < 0.5, zeroes, draws.random() < 0.2, draws.choice(["SGD", "AdamW"]))
        return cls(loss, *choices, count, draws.choice([0, 0, 1, count - 1]), *flags)

    def write(self):
        is_inner = self.cadence == "inner loop"
        micro = f"""
target = (text + 1) % 8
{dedent(LOSSES[self.loss][1])}
{"" if is_inner else PENALTIES[self.penalty]}
counters['deep'][0]['batches'] += 1
sums['epoch']['loss'] += loss.item()
losses.append(loss.item())
remainders[index % 5] += 1
{"if dist.is_initialized() and is_distributed: dist.all_reduce(loss.detach().clone())" if self.reduces else ""}
"""
        header = f"for index, text in {self.header}:"
        if is_inner:
            header = "for first in split(range(0, len(texts) // count)):"
            inner = "for index, text in split_step(enumerate(texts[first * count :][:count])):"
            micro = f"\n{inner}{indent(micro, '    ')}\nindex = first\n{PENALTIES[self.penalty]}"
        return f"""
count = {self.count}
texts = TEXTS[: {STEPS * self.count + self.rest}]
data = {self.loader}
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
counters = {{'deep': [{{'batches': 0}}], 'calls': 0}}
trainer = SimpleNamespace(state={{'steps': 0}})
remainders, means, activations, recent = Counter(), [], [], deque(maxlen=3)
tokens, baseline, state = 0, 0.0, None
if {self.loss == "collected activations"}:
    model.body[1].register_forward_hook(lambda module, inputs, output: activations.append(output))
if {self.loss == "counting hook"}:
    model.head.register_forward_hook(lambda *_: counters.update(calls=counters['calls'] + 1))
with distribute(model, optimizer):
    for epoch in range(EPOCHS):
        sums, losses = {{'epoch': {{'loss': 0.0}}}}, []
        {header}{indent(micro, " " * 12)}
            if {CADENCES[self.cadence]}:
                {"for each in model.parameters(): each.grad /= tokens" if self.loss == "by tokens" else ""}
                {"nn.utils.clip_grad_norm_(model.parameters(), 0.3)" if self.clips else ""}
                optimizer.step()
                {self.zeroes}
                tokens = 0
                trainer.state['steps'] += 1
                recent.append(index)
                {self.schedule}
        means.append((sums['epoch']['loss'] / len(losses), stdev(losses) / sqrt(len(losses))))
counted = (counters, trainer.state, remainders, list(recent), optimizer.param_groups[0]['lr'])
"""


def run_script(parts, distribute=None):
    """Run a script, plainly if `distribute` is None; `work` counts the body's passes, a backward one twice."""
    torch.manual_seed(0)
    model = Model().double()
    settings = {"momentum": 0.9} if parts.optimizer == "SGD" else {}
    optimizer = getattr(torch.optim, parts.optimizer)(model.parameters(), 0.05, **settings)
    passes = []  # without numbers, or the model would count its calls, and so make all of them
    model.body.register_forward_hook(lambda *_: passes.append("forward"))
    model.body[1].weight.register_hook(lambda _: passes.append("backward"))
    names = globals() | {"model": model, "optimizer": optimizer, "backward": torch.Tensor.backward}
    names |= {"split": iter, "split_step": iter, "distribute": lambda *_: nullcontext(), "is_distributed": False}
    if distribute is not None:
        names |= {"split": quorate.split_work, "split_step": quorate.split_step}
        names |= {"distribute": distribute, "is_distributed": True}
    exec(parts.write(), names)
    weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
    work = passes.count("forward") + 2 * passes.count("backward")
    return SimpleNamespace(weights=weights, counted=names["counted"], means=names["means"], work=work)


def require_one_machines_results(plain, run, workers):
    assert run.counted == plain.counted
    assert run.weights == pytest.approx(plain.weights, abs=1e-6)
    for (mean, _), (right, error) in zip(run.means, plain.means, strict=True):
        assert abs(mean - right) <= 4 * sqrt(workers) * error


def keeps_speed_up(parts, plain, run, workers):
    """Return whether a worker has done its share, beside the four steps that may be whole, with a margin of 10 %."""
    share = -(-parts.count // workers) / parts.count
    whole = 4 / (EPOCHS * STEPS)
    return run.work <= 1.1 * plain.work * (whole + (1 - whole) * share)


__all__ = ["Counter", "DataLoader", "cross_entropy", "deque", "dist", "stdev"]  # for the scripts
