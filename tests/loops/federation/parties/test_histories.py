"""Parties validate, finish, fail and return in random orders; QUORATE_ALL_CASES=1 runs 1,000 histories.

No run hangs, no pooled number is wrong, no best model is overwritten, and masks hide each party's metrics and sizes.
"""

from __future__ import annotations

import random
import re
import shutil
from collections import deque
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import RunError
from quorate.programs.rounds.messages import PARAMETERS, Term
from tests.loops.federation.histories import ALL_CASES, PROGRAMS
from tests.loops.federation.parties.scripts import INPUTS, make_rows
from tests.loops.federation.parties.validations import CuriousServer, FolderWorld, Validating
from tests.loops.roles import is_computed

pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
SECONDS, BATCH = 0.1, 8
OF_SERVER = ("restart", "older folder", "lost folder")

# A new server lacks a finished worker (62, 311), the last round lacks its quorum (185, 801), and a round needs a
# further step of parties that validate (214).
RARE = (62, 185, 214, 311, 801)


class History:
    """Starts a new process whenever one has failed, unless the history says that its party is gone."""

    def __init__(self, world, seed):
        self.draws = draws = random.Random(seed)
        self.world = world
        self.has_samples = draws.random() < 0.75
        self.splits = self.has_samples and draws.random() < 0.6
        self.spread = draws.choice([0.0, 1.0])
        count = draws.choice([3, 3, 4])
        self.rows = [draws.choice([8, 24, 48]) for _ in range(count)] if self.spread else [96] * count
        self.epochs = [draws.choice([3, 3, 3, 1]) for _ in range(count)]
        self.settings = dict(PROGRAMS[0] if draws.random() < 0.7 else draws.choice(PROGRAMS))
        self.settings |= {"workers": count, "secure_aggregation": draws.random() < 0.5, "timeout": 40}
        if not self.splits and draws.random() < 0.3:
            self.settings["steps"] = 3 * max(self.rows) // BATCH
        self.machines = {}
        self._draw_validations(random.Random(f"validations {seed}"), count)
        self.pending = {}
        self.errors = []
        self.folders = []
        for party in range(count):
            self.start(party, 0.0)
        kinds = ["kill", "kill", "hang", "pause", "cut", "fault", *OF_SERVER, *["gone"] * self.has_samples]
        for kind in draws.choices(kinds, k=draws.randint(1, 4)):
            time = draws.uniform(0.05, draws.choice([1.5, 4, 15]))
            world.at(time, partial(self.cause, kind, draws.randrange(count), draws.choice([0.1, 1, 8, 50])))
            world.at(time * draws.random(), self.copy_folder)

    def _draw_validations(self, draws, count):
        if self.splits and draws.random() < 0.7:  # as the manual's script
            self.epochs = [draws.choice([3, 5])] * count
        self.validates_common = draws.random() < 0.5
        lacking = [draws.sample(range(count), draws.choice([0, 0, 1, 2, count])) for _ in range(5)]
        self.validating = Validating(
            self.world,
            count,
            self.spread,
            lacking=dict(enumerate(lacking if self.splits else lacking[:1] * 5)),  # or the epochs may differ
            omits=draws.random() < 0.3,
            scale=draws.choice([1.0, 2e9, 1e300, 1e-300]),
            without_rows=draws.choice([None, None, None, None, 0]),
        )
        # Each kill comes before or after the arrival of a message; half of them count from a validation's first one.
        self.messages = [0, 0]
        self.kills = {}
        for _ in range(draws.randint(0, 3)):
            counter = draws.randrange(2)
            number = draws.randrange(1, 60) if counter else draws.randrange(1, draws.choice([40, 400]))
            kill = (draws.choice(["kill", "restart"]), draws.randrange(count), draws.choice([0.1, 1, 8, 35]))
            self.kills[counter, number] = (partial(self.cause, *kill), draws.random() < 0.5)
        self.validating_until = 0

    def copy_folder(self):
        copy = f"run{len(self.folders)}"
        self.folders.append((self.world.stored, shutil.copytree(self.world.folder, copy)))

    def _carry(self, machine, carry, way, packet, on_header, on_arrival):
        def arrive(arrival):
            self.messages[0] += 1
            if isinstance(packet.header, Term) and packet.header.topic in ("pause", "tally"):
                self.validating_until = self.messages[0] + 8
            self.messages[1] += self.messages[0] < self.validating_until
            due = [self.kills.pop(each) for each in enumerate(self.messages) if each in self.kills]
            connection = machine.connection
            for kill, is_before in due:
                if is_before:
                    kill()
                else:
                    self.world.after(0, kill)
            if machine.connection is connection:
                on_arrival(arrival)

        carry(way, packet, on_header, arrive)

    def start(self, party, delay):
        link = {"latency": self.draws.choice([0.001, 0.04]), "rate": self.draws.choice([2e4, 1e6])}
        machine = self.world.start(self.run, party, at=self.world.now + delay, **link)
        machine.carry = partial(self._carry, machine, machine.carry)
        self.machines[party] = machine

    def run(self, machine, federation):
        try:
            return self.train(machine, federation)
        except RunError as error:
            self.errors.append(error.problem)
            if machine is self.machines[machine.number] and len(self.errors) < 10:
                self.start(machine.number, 2.0)

    def train(self, machine, federation):
        x, y = make_rows(machine.number, self.rows[machine.number], self.spread)
        batches = list(zip(x.split(BATCH), y.split(BATCH), strict=True))
        model = nn.Linear(INPUTS, 1, bias=False)
        nn.init.constant_(model.weight, 0.1)
        optimizer = torch.optim.Adam(model.parameters(), 0.05)
        settings = self.settings | {"samples": len(x) if self.has_samples else None}
        with quorate.distributed(
            model, optimizer, federation=federation, scheduler=[], sampler=[], scaler=[], **settings
        ) as loop:
            for epoch in range(self.epochs[machine.number]):
                for inputs, targets in quorate.split_work(batches) if self.splits else batches:
                    if is_computed():
                        machine.sleep(SECONDS)
                        self.pending.pop(machine, lambda model: None)(model)
                    optimizer.zero_grad()
                    (model(inputs) - targets).square().mean().backward()
                    optimizer.step()
                if self.has_samples:
                    with loop.common() if self.validates_common and not self.splits else nullcontext():
                        self.validating.validate(machine, model, epoch)
        return model.weight.detach()[0] if loop.is_over else None

    def cause(self, kind, party, seconds):
        machine = self.machines[party]
        world = self.world
        if kind in OF_SERVER:
            if world.stored is None or not world.stored[0].is_over:  # a finished run needs no server
                if kind == "older folder":
                    world.stored, copy = self.folders[-1]
                    shutil.rmtree(world.folder)
                    shutil.copytree(copy, world.folder)
                world.crash(min(seconds, 8), keeps_folder=kind != "lost folder")
        elif kind == "kill" and not machine.has_ended:
            machine.kill()
            self.start(party, seconds)
        elif kind == "gone" and world.rounds and all(each.is_connected for each in self.machines.values()):
            machine.kill()
        elif kind == "fault":
            self.pending[machine] = lambda model: model.weight.data.fill_(float("nan"))
        elif kind in ("hang", "pause", "cut"):
            if kind != "hang":
                machine.cut(seconds)
            if kind != "cut":
                self.pending[machine] = lambda model: machine.sleep(seconds)


def list_seeds():
    slow = range(4, 1000) if ALL_CASES else [*range(4, 24), *RARE]
    return [*range(4), *(pytest.param(each, marks=pytest.mark.integration) for each in slow)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", list_seeds())
def test_all_parties_end_with_one_model_and_right_metrics(seed, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    world = FolderWorld(monkeypatch, store_every=[1, 7, 1000][seed % 3])
    world.heard = deque()
    history = History(world, seed)
    server = CuriousServer(monkeypatch) if history.settings["secure_aggregation"] else None
    weights = [each for each in world.run(until=600) if each is not None]
    expected = "reloaded|holds an|can't count their rows|long before the training|only a part of it"
    assert all(re.search(expected, each) for each in history.errors), history.errors
    assert all(each.isfinite().all() and each.equal(world.stored[1]["model"][PARAMETERS]) for each in weights)
    history.validating.check_numbers()
    history.validating.check_files()
    if history.splits:  # otherwise a restarted script counts its epochs anew
        history.validating.check_agreement()
    if server is not None:
        server.check(world, history.validating.list_secrets())
        server.check_steps(history.rows)
