"""Seeded histories of failures, and a regression whose best loss is 1."""

from __future__ import annotations

import json
import math
import os
import random
from functools import cache
from typing import NamedTuple

import torch
from torch import nn

import quorate
from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.loops.federation.setup import Settings
from quorate.programs.rounds.messages import PARAMETERS, compute_crc
from quorate.programs.rounds.outer_model import OuterModel

ALL_CASES = bool(os.environ.get("QUORATE_ALL_CASES"))
ON_PROCESSES = range(10 if ALL_CASES else 3)
STEPS, WORKERS, INPUTS = 160, 3, 16
_TRUTH = torch.randn(4, INPUTS, generator=torch.Generator().manual_seed(0))
PROGRAMS = (
    {"program": "auto"},
    {"program": "streaming_sgd", "fragments": 2},
    {"program": "local_sgd", "period": 4},
    {"program": "diloco", "period": 2, "fragments": 2, "outer_optimizer": {"name": "momentum", "momentum": 0.5}},
)
_OPTIONS = {  # with their defaults, not even an undisturbed run converges
    "block_top_k": {"block": 2},
    "momentum": {"beta": 0.3},
    "threshold": {"value": 1e-3, "most_ratio": 0.5},
}
OF_WORKERS = ("kill", "hang", "pause", "fault")


class Event(NamedTuple):
    """A failure.

    Args:
        time: The steps of an undisturbed run after which it happens; `length` has the same unit.
    """

    kind: str
    time: int
    worker: int
    length: int
    value: object


@cache
def list_settings():
    """Return each program with each codec that it takes; of so few weights, a sparse one sends half."""
    found = []
    for name in sorted(registry.in_recipes("codec")):
        known = registry.settings(registry.find("codec", name))
        codec = {"name": name} | _OPTIONS.get(name, {"ratio": 0.5} if "ratio" in known else {})
        if name == "error_feedback":
            codec = [codec, {"name": "int4"}]
        for program in PROGRAMS:
            others = {key: value for key, value in program.items() if key != "program"}
            try:
                Settings.from_arguments(program["program"], codec, others)
            except RecipeError:
                continue
            found.append(program | {"codec": codec})
    return found


def draw_history(seed):
    """Return the settings of a run, and its failures."""
    draws = random.Random(seed)
    settings = list_settings()[seed * 7 % len(list_settings())] if seed % 4 else PROGRAMS[0]
    events = []
    for kind in draws.choices([*OF_WORKERS, "cut", "restart", "lost folder"], k=draws.randint(2, 6)):
        time = draws.randrange(1, STEPS * 3 // 4 if kind in ("restart", "lost folder") else STEPS)
        length = draws.choice([1, 5, 30, 80])
        value = draws.choice([1e3, -1e6, 1e20, math.inf, math.nan])
        events.append(Event(kind, time, draws.randrange(WORKERS), length, value))
    return settings | {"steps": STEPS, "workers": WORKERS}, sorted(events, key=lambda each: each.time)


def draw_operations(seed):
    """Return further events of a history: a replaced server, and a stop that leaves its workers to the next run.

    The value of a stop is the next run's folder, and whether the server is killed. A new server can't tell a lost run
    from a stopped one of the same name by a worker that has missed the stop, so it gets another name.
    """
    draws = random.Random(f"operations {seed}")
    events = []
    folders = [("next", False), ("next", True)]
    if draws.random() < 0.5:
        events.append(Event("new server", draws.randrange(1, STEPS * 3 // 4), 0, draws.choice([1, 30]), 0))
    else:
        folders += [("run", False), ("other/run", False), ("other/next", True)]
    if draws.random() < 0.5:
        events.append(Event("stop", draws.randrange(1, STEPS // 2), 0, draws.choice([1, 30]), draws.choice(folders)))
    return events


def record_rounds(monkeypatch, path):
    """Let all servers write each round to a file: the model before, the updates that it applies, and the new model."""
    update = OuterModel.update

    def identify(model):
        return compute_crc({PARAMETERS: model.tensors[PARAMETERS]})

    def update_and_record(model, round, *args):
        before = identify(model)
        used = [
            (each.process, each.update.sequence, fragment, each.update.made)
            for fragment, contributions in round.contributions.items()
            for each in contributions.values()
            if each.change
        ]
        result = update(model, round, *args)
        with path.open("a") as file:
            file.write(json.dumps([before, used, identify(model)]) + "\n")
        return result

    monkeypatch.setattr(OuterModel, "update", update_and_record)


def count_steps_of_last_model(path):
    """Return the steps of the processes whose updates the last model includes; fail if it has an update twice."""
    updates = {}  # of each model, whichever server has made or adopted it
    for line in path.read_text().splitlines():
        before, used, after = json.loads(line)
        earlier = updates.get(before, {})
        new = {(process, sequence, fragment): made for process, sequence, fragment, made in used}
        assert earlier.keys().isdisjoint(new), "an update is applied twice"
        updates[after] = earlier | new
    return sum({key[0]: made for key, made in sorted(updates[after].items())}.values())


def spoil(model, event):
    model.weight.data[1, event.time % INPUTS] = event.value


def create():
    model = nn.Linear(INPUTS, len(_TRUTH), bias=False)
    with torch.no_grad():
        model.weight.copy_(0.2 * _TRUTH.flip(1))
    return model


def compute_loss(weight):
    """Return the expected loss, for inputs and noise of variance 1."""
    return 1 + float((weight - _TRUTH).square().sum(1).mean())


def train(seed, before_step, rate=0.06, **settings):
    """Train until the run is over, and return the weights; `before_step` gets the model and the run's step."""
    model = create()
    optimizer = torch.optim.Adam(model.parameters())
    draws = torch.Generator().manual_seed(seed)
    settings.setdefault("outlier_ratio", 10.0)  # these machines have faults
    with quorate.distributed(model, optimizer, scheduler=[], sampler=[], scaler=[], **settings) as loop:
        while not loop.is_over:
            before_step(model, loop.steps)
            optimizer.param_groups[0]["lr"] = rate * (1 - loop.steps / settings["steps"])
            x = torch.randn(64, INPUTS, generator=draws)
            errors = x @ (model.weight.detach() - _TRUTH).T + torch.randn(64, len(_TRUTH), generator=draws)
            model.weight.grad = errors.T @ x / len(x)
            quorate.log(loss=errors.square().mean())
            optimizer.step()
    return model.weight.detach()
