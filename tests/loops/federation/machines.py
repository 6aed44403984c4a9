"""A federation whose server and workers are forks of this process, which itself never uses gRPC."""

from __future__ import annotations

import atexit
import json
import multiprocessing
import os
import socket
import sys
import time
import traceback
import warnings
from contextlib import suppress

import torch
from torch import nn

from quorate.cli.commands import main
from quorate.core.errors import QuorateWarning
from quorate.core.jsonl import read_lines
from quorate.loops.federation import wire
from quorate.loops.findings import Findings
from quorate.network.identity import provisioning
from tests.commands import until
from tests.copies import renew_thread_pool

_OF_TORCHRUN = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_PORT", "TORCHELASTIC_RUN_ID")


def find_port():
    """Return a port that the system gives to nobody else, also while its server is down.

    The socket that reserves it never listens, so a server with SO_REUSEADDR can.
    """
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    atexit.register(holder.close)
    return holder.getsockname()[1]


class Machine:
    """Calls a function in a process with an empty folder."""

    def __init__(self, folder, function, *args, **kwargs):
        self.folder = folder
        folder.mkdir()
        self._process = multiprocessing.get_context("fork").Process(target=self._run, args=(function, args, kwargs))
        self._process.start()
        self.pid = self._process.pid

    def _run(self, function, args, kwargs):
        renew_thread_pool()
        os.chdir(self.folder)
        for name in _OF_TORCHRUN:
            os.environ.pop(name, None)
        for stream in (1, 2):
            os.dup2(os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), stream)
        warnings.simplefilter("always", QuorateWarning)
        is_accepted = Findings.is_accepted  # many scripts have made-up gradients, or one batch for all workers
        Findings.is_accepted = lambda own, name: name == "same batches" or is_accepted(own, name)
        try:
            torch.save(function(*args, **kwargs), "result.pt")
        except BaseException:
            traceback.print_exc()
        sys.stdout.flush()

    @property
    def log(self):
        return "".join(path.read_text() for path in self.folder.glob("log"))

    def wait(self, seconds=90):
        self._process.join(seconds)
        assert self._process.exitcode is not None, self.log
        return self.log

    @property
    def has_ended(self):
        return self._process.exitcode is not None

    def result(self):
        self.wait()
        assert (self.folder / "result.pt").exists(), self.log
        return torch.load(self.folder / "result.pt")

    def kill(self):
        self._process.kill()
        self._process.join()


class Federation:
    """A running server; each worker is invited when it first starts."""

    def __init__(self, folder, *options):
        self.folder = folder
        self.run = folder / "run"
        self._machines = []
        folder.mkdir(parents=True)
        provisioning.init(folder / "net", "test", ["127.0.0.1"], port=find_port(), control_port=find_port())
        object.__setattr__(wire.TIMEOUTS, "reconnect_grace", 2.0)
        self.serve(*options)

    def serve(self, *options):
        words = ("federation", "serve", "--identity", self.folder / "net", "--out", self.run)
        self.server = self.command(*words, *options)

    def create_secret(self, members):
        """Return the file of a secret with the name `fleet`."""
        path = self.folder / "fleet.json"
        self.command("federation", "invite", self.folder / "net", "fleet", "--members", members, "--out", path).wait()
        return path

    def command(self, *words):
        def call():
            sys.argv = ["quorate", *map(str, words)]
            with suppress(SystemExit):
                main()

        return self.start(call)

    def start(self, function, *args, **kwargs):
        self._machines.append(Machine(self.folder / f"machine-{len(self._machines)}", function, *args, **kwargs))
        return self._machines[-1]

    def join(self, function, number, **kwargs):
        path = self.folder / f"w{number}.json"
        if not path.exists():
            provisioning.invite(self.folder / "net", path.stem, path)
        return self.start(function, number, federation=path, **kwargs)

    def status(self):
        return json.loads(self.command("federation", "status", self.run, "--json").wait())

    def rounds(self):
        return read_lines(self.run / "metrics.jsonl", warn=False)

    def await_rounds(self, count, of="w0"):
        """Wait for further rounds with an update of a worker."""
        done = len(self.rounds())
        until(lambda: sum(of in each["worker_steps"] for each in self.rounds()[done:]) >= count, 60)

    def __enter__(self):
        return self

    def __exit__(self, kind, error, _):
        for each in self._machines:
            each.kill()
            if error is not None:
                error.add_note(f"{each.folder.name}: {each.log[-1500:]}")


def create(dtype=torch.float64, width=8):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, width, bias=False), nn.BatchNorm1d(width), nn.Tanh(), nn.Linear(width, 1))
    return model.to(dtype), torch.optim.Adam(model.parameters(), 0.01)


def make_batch(worker, step):
    return torch.randn(16, 4, generator=torch.Generator().manual_seed(1000 * worker + step), dtype=torch.float64)


def compute_loss(model, x):
    x = x.to(next(model.parameters()))
    return (model(x) - x[:, :1] * x[:, 1:2]).square().mean()


def take_step(model, optimizer, x, pause=0.0):
    time.sleep(pause)
    optimizer.zero_grad()
    compute_loss(model, x).backward()
    optimizer.step()


def train_by_hand(workers, steps, period, combine=lambda changes: changes.mean(0), step_of=None, create=create):
    """Return the state of DiLoCo's algorithm 1, with a plain average of an incomplete period, and of buffers."""
    replicas = [create() for _ in range(workers)]
    outer, _ = create()
    nesterov = torch.optim.SGD(outer.parameters(), 0.7, momentum=0.9, nesterov=True)
    step_of = step_of or (lambda model, optimizer, *at: take_step(model, optimizer, make_batch(*at)))
    for first in range(0, steps, period):
        for worker, (model, optimizer) in enumerate(replicas):
            model.load_state_dict(outer.state_dict())
            for step in range(first, min(steps, first + period)):
                step_of(model, optimizer, worker, step)
        states = [model.state_dict() for model, _ in replicas]
        for name, each in outer.named_parameters():
            each.grad = combine(torch.stack([each.detach() - state[name] for state in states]))
        for name, each in outer.named_buffers():
            each.copy_(combine(torch.stack([state[name].double() for state in states])))
        (nesterov if first + period <= steps else torch.optim.SGD(outer.parameters(), 1.0)).step()
    return outer.state_dict()


def require_same(states, expected=None, tolerance=1e-10):
    for each in states[1:]:
        torch.testing.assert_close(each, states[0], rtol=0, atol=0)
    if expected is not None:
        torch.testing.assert_close(states[0], expected, rtol=0, atol=tolerance)
