"""The workers of a history on a virtual clock."""

from __future__ import annotations

import itertools
import random
from functools import partial

from quorate.core.errors import QuorateError, RunError
from tests.loops.federation import histories

SECONDS = 0.1  # of a step


class Fleet:
    """Starts a new process whenever one has failed."""

    def __init__(self, world, settings, seed):
        self._world = world
        self._settings = settings
        self._draws = random.Random(seed)
        self._seeds = itertools.count(1000 * seed)
        self._machines = {}
        self._pending = {}
        self._numbers = list(range(settings["workers"]))
        self.errors = []
        for worker in range(settings["workers"]):
            self._start(worker, 0.0)

    def _start(self, worker, delay):
        link = {"latency": self._draws.choice([0.001, 0.04]), "rate": self._draws.choice([2e4, 1e6])}
        seconds = SECONDS * self._draws.choice([1.0, 1.05, 1.5])
        at = self._world.now + delay
        self._machines[worker] = self._world.start(
            self._train, self._numbers[worker], worker=worker, at=at, seconds=seconds, **link
        )

    def _train(self, machine, worker, seconds, federation):
        def before_step(model, _):
            machine.sleep(seconds)
            self._pending.pop(machine, lambda model: None)(model)

        try:
            return histories.train(next(self._seeds), before_step, federation=federation, **self._settings)
        except RunError as error:
            if machine is self._machines[worker]:  # and no leftover of a stopped run
                self.errors.append(error.problem)
                self._start(worker, 2.0)
        except QuorateError as error:
            if "outside the optimizer after step 1," not in error.problem:  # a fault there looks like a script's write
                raise
            if machine is self._machines[worker]:
                self._start(worker, 2.0)

    def cause(self, event):
        machine = self._machines[event.worker]
        seconds = SECONDS * event.length
        if event.kind in ("restart", "lost folder"):
            self._world.crash(seconds, keeps_folder=event.kind == "restart")
        elif event.kind == "new server":
            self._world.replace_server(seconds)
            self._draws.shuffle(self._numbers)
            for worker, each in self._machines.items():
                each.next_number = self._numbers[worker]
        elif event.kind == "stop":
            self._world.stop(seconds, *event.value)
            for worker in list(self._machines):
                self._start(worker, self._draws.choice([0.0, 8.0]))
        elif event.kind == "kill":
            machine.kill()
            self._start(event.worker, seconds)
        elif event.kind == "fault":
            # Events pile up before a run's first step. If all its workers then jump, none is an outlier.
            if self._world.stored is not None or not self._pending.keys() & self._machines.values():
                self._pending[machine] = partial(histories.spoil, event=event)
        else:
            if event.kind != "hang":
                machine.cut(seconds)
            if event.kind == "hang":  # for ever, or until the run is nearly over
                seconds = 100 if event.length < 30 else SECONDS * max(1, histories.STEPS - event.time - 5)
            if event.kind != "cut":
                self._pending[machine] = lambda _: machine.sleep(seconds)
