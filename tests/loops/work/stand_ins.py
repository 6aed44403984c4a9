"""One worker of `split_work` with a real clock and a given gain, but without the other workers."""

from __future__ import annotations

import linecache
from contextlib import contextmanager
from textwrap import dedent
from types import SimpleNamespace
from unittest import mock

import torch

from quorate.loops._work.split_work import OPEN, Work
from quorate.loops.script._clock import Clock, Place, Share
from quorate.loops.script._transport import InStep, Transport


class Link(Transport):
    """A transport that records its messages, and whose times the test sets."""

    steps_locally = reads_gradients = extrapolates = False
    workers = 4

    def __init__(self, clock):
        self.clock = clock
        self.place = Place(0, 4, seed=0)
        self.seconds = 0.0
        self.own_seconds = 0.0
        self.warnings = []
        self.lines = []
        self.sent = []
        self.others = []

    def begin_clock(self):
        return self.place

    def gather(self, value):
        self.sent.append(value)
        return [value, *self.others]

    def now(self):
        return self.seconds

    def read_own_seconds(self):
        return self.own_seconds

    def warn(self, text):
        self.warnings.append(text)

    def log(self, text):
        self.lines.append(text)


class SlowLink(Link, InStep):
    """The transport of a process that is behind the others of its group."""

    behind = True
    collectives = 0
    obstacle = None

    def count_collectives(self):
        return self.collectives

    def note_obstacle(self, text):
        self.obstacle = text

    def is_behind(self):
        return self.behind

    def sit_out(self):
        self.clock.count_step()


class Worker:
    """Stands for a `Loop`. Each step is worth `gain` steps, and takes 2 seconds, and 1 more for the exchange."""

    _has_server = False
    is_over = False

    def __init__(self, gain=4, link=Link, optimizer=None):
        self.gain = gain
        self.clock = Clock()
        self.link = self._transport = link(self.clock)
        self.optimizer = optimizer or torch.optim.SGD([torch.zeros(1)], lr=1.0)
        self._script = SimpleNamespace(clock=self.clock, optimizers=[self.optimizer])
        self.is_adapted = False

    def _adapt_to_framework(self):
        self.is_adapted = True

    def step(self, *_):
        self.clock.set_gain(0, self.gain)
        self.clock.count_step()
        self.link.own_seconds += 2
        self.link.seconds += 3

    @contextmanager
    def open(self, schedulers=(), steps=None):
        """Stand for `quorate.distributed`."""
        work = Work(self, SimpleNamespace(list_schedulers=lambda _: schedulers), steps)
        token = OPEN.set((*OPEN.get(), work))
        try:
            with self.optimizer.register_step_post_hook(self.step):
                yield work
        finally:
            OPEN.reset(token)


def place_in_federation(cursor, workers=3, number=7, clock=None):
    """Return the place of a federation's worker, by default one that has come after the first `workers`."""
    return Place(number, workers, seed=0, is_fixed=False, share=Share(cursor, workers, 0, 1, clock or Clock()))


def run_script(text, names, source=None):
    """Run a text as the file `script.py`, of which `source` may be another version."""
    text = dedent(text).strip()
    lines = (text if source is None else source).splitlines(keepends=True)
    with mock.patch.dict(linecache.cache, {"script.py": (len(text), None, lines, "script.py")}):
        exec(compile(text, "script.py", "exec"), names)
