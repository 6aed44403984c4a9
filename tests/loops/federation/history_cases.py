"""The first histories of failures, on real processes over gRPC."""

from __future__ import annotations

import itertools
import json
import shutil
import signal
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from safetensors.torch import load_file

from quorate.runs import run_folder
from tests.commands import until
from tests.integrations.launch import run_cases
from tests.loops.federation import histories
from tests.loops.federation.machines import Federation, Machine, require_same

SECONDS = 0.05  # of a step


def train(seed, **settings):
    """Train, and have the failure that the file `event` describes."""

    def before_step(model, _):
        Path("training").touch()
        time.sleep(SECONDS)
        if Path("event").exists():
            event = histories.Event(*json.loads(Path("event").read_text()))
            Path("event").unlink()
            if event.kind == "fault":
                histories.spoil(model, event)
            else:
                time.sleep(200 * SECONDS)

    return histories.train(seed, before_step, timeout=20, **settings)


class Fleet:
    """The workers of a history, which share one secret."""

    def __init__(self, net, settings):
        self._net = net
        self._settings = settings | {"federation": net.create_secret(20)}
        self._seeds = itertools.count()
        self._restarts = 0
        self.workers = {}
        for worker in range(histories.WORKERS):
            self._start(worker)

    def _start(self, worker):
        self.workers[worker] = self._net.start(train, next(self._seeds), **self._settings)

    def _signal(self, worker, number, with_parent=True):
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(self.workers[worker].pid)
            for each in [*process.children(), *[process] * with_parent]:
                each.send_signal(number)

    def begin(self, event):
        if event.kind in ("restart", "lost folder"):
            self._restarts += 1
            self._net.server.kill()
            if event.kind == "lost folder":
                shutil.rmtree(self._net.run, ignore_errors=True)
        elif event.kind == "kill":
            self.workers[event.worker].kill()
        elif event.kind == "pause":
            self._signal(event.worker, signal.SIGSTOP)
        elif event.kind == "cut":  # its child holds the connection
            self._signal(event.worker, signal.SIGKILL, with_parent=False)
        else:
            folder = self.workers[event.worker].folder
            (folder / "new").write_text(json.dumps(event))
            (folder / "new").rename(folder / "event")

    def end(self, event):
        if event.kind in ("restart", "lost folder"):
            self._restarts -= 1
            if not self._restarts:
                self._net.serve()
        elif event.kind == "kill" and self.workers[event.worker].has_ended:
            self._start(event.worker)
        elif event.kind == "pause":
            self._signal(event.worker, signal.SIGCONT)


def run_history(seed):
    """Return the last model's loss, and the steps that it includes."""
    settings, events = histories.draw_history(seed)
    rounds = Path("rounds").resolve()
    histories.record_rounds(pytest.MonkeyPatch(), rounds)
    with Federation(Path("federation").resolve()) as net:
        fleet = Fleet(net, settings)
        until(lambda: all((each.folder / "training").exists() for each in fleet.workers.values()), 90)
        began = time.monotonic()
        actions = [(each.time, fleet.begin, each) for each in events]
        actions += [(each.time + each.length, fleet.end, each) for each in events]
        for step, act, event in sorted(actions, key=lambda each: each[0]):
            time.sleep(max(0.0, began + step * SECONDS - time.monotonic()))
            act(event)
        net.server.wait()
        assert run_folder.read(net.run)["status"] == "finished"
        weight = load_file(net.run / "parameters.safetensors")["weight"]
        if not all(each.has_ended for each in fleet.workers.values()):
            net.serve()  # which hands out the last model
        require_same([weight, *(each.result() for each in fleet.workers.values())])
    return histories.compute_loss(weight), histories.count_steps_of_last_model(rounds)


def case_histories(folder):
    folder.mkdir()
    histories.list_settings()
    for seeds in (histories.ON_PROCESSES[:5], histories.ON_PROCESSES[5:]):
        for each in [Machine(folder / f"history-{seed}", run_history, seed) for seed in seeds]:
            each.wait(130)
            each.result()


if __name__ == "__main__":
    run_cases(globals())
