"""Random histories of private parties, with failures at any moment, and an account of what has really left each one."""

from __future__ import annotations

import os
import random
import re
import shutil
from collections import Counter
from functools import partial
from math import sqrt
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import nn

import quorate
from quorate.core.errors import DataError
from quorate.loops.federation.parties import meetings, noisy_validations
from quorate.loops.federation.server.witness import Witness
from quorate.loops.federation.wire import RunClaim
from quorate.loops.privacy import noisy_gradients
from quorate.programs.rounds.messages import Term
from tests.loops.federation.virtual import World
from tests.loops.privacy.runs import PRECISION, compute_outside_epsilon, make_rows, train
from tests.sites.officer.page_text import text_of

ROWS = 12
WEIGHTS = 64
EVENTS = ("restart", "rename", "lose folder", "lose machine", "leave", "cut", "server", "parties", "all", "latecomer")


def make_model():
    model = nn.Linear(WEIGHTS, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


class History:
    """One or two runs of the same parties in the working directory."""

    def __init__(self, seed, monkeypatch):
        self.random = random.Random(seed)
        self.parties = self.random.choice([3, 3, 4])
        self.epochs = self.random.choice([1, 2, 3])
        self.validates = seed % 3 == 2
        self.steps_of_epoch = {1: 10, 2: 3, 3: 2}[self.epochs]
        self.batch = -(-self.parties * ROWS // self.steps_of_epoch)
        self.sent = {party: Counter() for party in range(self.parties + 1)}
        self.bundles = {party: Path(f"w{party}.json") for party in self.sent}
        self.pages = {party: [] for party in self.sent}
        self.lost = set()
        self.log = []
        self._monkeypatch = monkeypatch
        self._deviations = {}
        draw_noise = noisy_gradients.draw_noise

        def note_deviation(entries, deviation):
            self._deviations[self.world.current] = deviation
            return draw_noise(entries, deviation)

        monkeypatch.setattr(noisy_gradients, "draw_noise", note_deviation)
        monkeypatch.setattr(noisy_validations, "draw_noise", note_deviation)
        monkeypatch.setattr(os, "fsync", lambda descriptor: None)
        monkeypatch.setattr(meetings, "_RETURN_SECONDS", 3.0)

    def run(self, epsilon, events=None):
        """Train with events, each a time and a name; return the failures, and the steps that were paid and kept."""
        world = self.world = World(self._monkeypatch)
        world.witness = Witness(Path("ledgers.json"))
        self.epsilon = epsilon
        self.live = {}
        self.sums = {}
        self.paid = Counter()
        self.failures = 0
        if events is None:
            end = 0.15 + 0.138 * self.epochs * self.steps_of_epoch
            count = self.random.choice([1, 1, 2, 3])
            events = [(self.random.uniform(0.05, end), self.random.choice(EVENTS)) for _ in range(count)]
        for party in range(self.parties):
            self._start(party)
        for time, name in events:
            world.at(time, partial(self._happen, name))
        world.run(raises=False, until=200)
        for machine in world.machines:
            is_refused = isinstance(machine.error, DataError) and "is lost, or an older copy" in str(machine.error)
            if machine.error and not machine.is_killed and not (is_refused and machine.number in self.lost):
                raise machine.error
        return SimpleNamespace(failures=self.failures, paid=max(self.paid.values(), default=0), kept=self._count_kept())

    def _start(self, party, delay=0.0):
        machine = self.world.start(
            train,
            party,
            at=self.world.now + delay,
            latency=self.random.choice([0.001, 0.001, 0.004]),
            data=make_rows(party, ROWS, WEIGHTS),
            make_model=make_model,
            loss=lambda model, x, y: model(x).mean(),
            lr=1.0,
            batch=self.batch,
            epochs=self.epochs,
            workers=self.parties,
            privacy={"epsilon": self.epsilon},
            timeout=10,
            after_step=self._note_sum,
            after_epoch=self._validate,
        )
        machine.bundle = self.bundles[party]
        machine.claim = RunClaim(name=f"run{self.epsilon}", folder="1")
        machine.tamper = partial(self._note_packet, machine)
        self.live[party] = machine

    def _validate(self, run):
        if self.validates:
            quorate.pool_metrics(error=torch.arange(ROWS) % 2 == 0, samples=ROWS)

    def _note_packet(self, machine, packet):
        term = packet.header
        if isinstance(term, Term) and term.noise is not None and packet.tensors:
            multiplier = self._deviations.pop(machine) * sqrt(term.noise.fewest - 1)  # one party may collude
            is_step = term.topic != "tally"
            rate = self.batch / (self.parties * ROWS) if is_step else 1.0
            self.sent[machine.number][round(multiplier, 6), rate] += 1
            self.paid[machine.number] += is_step
        return packet

    def _note_sum(self, run):
        gradient = run.gradients[-1]
        if gradient.any():
            self.sums[tuple(gradient.tolist())] = gradient.clone()

    def _count_kept(self):
        """Return how many noisy means the server's model has, each exactly once."""
        if not self.sums:
            return 0
        state = self.world.stored[1]
        weights = state.get("exact", state["model"]["parameters"])
        factors = torch.linalg.lstsq(-torch.stack(list(self.sums.values())).T, weights[:, None]).solution.flatten()
        self.log.append(factors)
        assert ((factors - factors.round()).abs() < 0.25).all(), self.log
        assert set(factors.round().tolist()) <= {0, 1}, self.log
        return int(factors.round().sum())

    def _happen(self, name):
        running = [party for party, each in self.live.items() if not each.has_ended]
        server = self.world.server
        if not running or server is None or not server.has_model or server.record.is_over:
            return
        party = self.random.choice(running)
        delay = self.random.choice([0.01, 0.3, 1.0, 4.0])
        self.log.append((self.world.now, name, party, delay))
        if name == "latecomer":
            if self.parties not in self.live and "rows" in server.record.counts:
                self._start(self.parties)
            return
        self.failures += 1
        if name in ("server", "all"):
            self.world.crash(min(delay, 1.0))
            self.world.witness = Witness(Path("ledgers.json"))
        if name == "cut":
            self.live[party].cut(delay)
        elif name in ("parties", "all"):
            for each in running:
                self.live[each].kill()
                self._start(each, delay + self.random.random())
        elif name != "server":
            self._fail(party, name, delay)

    def _fail(self, party, name, delay):
        is_needed = len(self.sums) < 2  # a run begins only with all its parties
        self.live[party].kill()
        if name == "leave" and not is_needed:
            return
        if name == "rename":
            self.bundles[party] = Path(f"renamed{self.random.getrandbits(32)}.json")
        if name.startswith("lose") and self.paid[party] > 1 and not is_needed:
            self.lost.add(party)
            for home in self.list_homes(party):
                shutil.rmtree(home)
            if name == "lose machine":
                shutil.rmtree(os.environ["XDG_STATE_HOME"])
        self._start(party, delay)

    def list_homes(self, party):
        names = {each.bundle.stem for each in self.world.machines if each.number == party} | {f"w{party}"}
        return [home for name in names if (home := Path(f"{name}-home")).exists()]

    def list_stated(self, party):
        """Return the epsilons in a party's newest record, and in the last line of its last process."""
        pages = [page for home in self.list_homes(party) for page in home.glob("reports/*.html")]
        found = []
        if pages:
            text = text_of(max(pages, key=lambda each: each.stat().st_mtime_ns))
            found += re.findall(r"Epsilon is (?:at most )?([\d.]+)", text)
        machine = self.live.get(party)
        if machine is not None and machine.result is not None:
            found += re.findall(r"has spent epsilon ([\d.]+)", "\n".join(machine.lines))[-1:]
        return list(map(float, found))

    def compute_true_epsilon(self, party):
        """Return Opacus's lower bound for all that has left a party."""
        steps = tuple(sorted((*each, times) for each, times in self.sent[party].items()))
        return compute_outside_epsilon(steps) - PRECISION if steps else 0.0
