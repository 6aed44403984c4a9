"""One worker of `split_work` with a real clock and a given gain, but without the other workers."""

from __future__ import annotations

import json
import linecache
import threading
from contextlib import ExitStack, contextmanager
from textwrap import dedent
from types import SimpleNamespace
from unittest import mock

import torch

from quorate.loops.findings import Findings
from quorate.loops.parties.party import Party
from quorate.loops.script.between_passes import BetweenPasses
from quorate.loops.script.clock import Clock, Place, Share
from quorate.loops.script.facts import ScriptFacts
from quorate.loops.script.own_model_uses import OwnModelUses
from quorate.loops.step.gradients import Gradients
from quorate.loops.step.hooks import StepHooks
from quorate.loops.step.repeated_steps import RepeatedSteps
from quorate.loops.step.transport import InStep, PassEnds, Processes, Transport
from quorate.loops.work.work import Work
from quorate.training.division import Division


class Link(Transport, Processes, PassEnds):
    """A transport that records its messages, and whose times the test sets."""

    steps_locally = reads_gradients = extrapolates = has_server = is_over = False
    processes = passes = None
    workers = 4
    shards = 1
    party = Party(None, None, None, print, print)

    def __init__(self, clock):
        self.processes = self
        self.passes = self
        self.clock = clock
        self.place = Place(0, 4, seed=0)
        self.seconds = 0.0
        self.own_seconds = 0.0
        self.warnings = []
        self.lines = []
        self.sent = []
        self.uneven = 0
        self.ends = []

    def end_pass(self, is_regular):
        self.ends.append(is_regular)

    def leave_pass(self):
        self.ends.append("left")

    def gather_replicas(self, value):
        return self.gather(value)

    def gather(self, value):
        self.sent.append(value)
        return [value]

    def count_collectives(self):
        return 0

    def expect_uneven_steps(self):
        self.uneven += 1

    def get_step(self):
        return self.clock.made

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
    """Stands for a `Loop` and its `Step`.

    Each step is worth `gain` steps, and takes 2 seconds, and 1 more for the exchange.
    """

    is_over = False

    def __init__(self, gain=4, link=Link, optimizer=None, model=None):
        self.gain = gain
        self.clock = Clock()
        self.link = self.transport = link(self.clock)
        self.optimizer = optimizer or torch.optim.SGD([torch.zeros(1)], lr=1.0)
        self.model = model or torch.nn.Linear(1, 1)
        self.script = self._script = SimpleNamespace(clock=self.clock, optimizers=[self.optimizer], model=self.model)
        self._script.has_own_model = bool
        self._script.given = self._script.facts = ScriptFacts()
        self._script.repeated_steps = RepeatedSteps([[self.optimizer]])
        self._script.between_passes = BetweenPasses()
        self._script.findings = Findings()
        self._script.uses = OwnModelUses(bool, lambda: self.clock.made, self._script.findings, self.link.warn)
        self._script.has_same_data = self._script.may_differ = self._script.is_in_iteration = False
        self._script.mark_weights = lambda: None
        self._script.writes = []
        self._script.division = Division()
        self.gradients = Gradients(self.model, [self.optimizer], self.link.party, lambda *_: None, ())
        self.gradients.watch_reads = lambda: None
        self.is_adapted = False
        self.ends = self.link.ends

    def begin_clock(self):
        self.clock.is_used = True
        return self.link.place

    def end_open_step(self):
        pass

    def _adapt_to_framework(self):
        self.is_adapted = True

    @property
    def is_repeating(self):
        return self.script.repeated_steps.is_open

    def _run_step(self, closure):
        if self.is_repeating:
            yield from self.script.repeated_steps.run_step(0, closure)
            return
        self.gradients.reads[0].unmark()
        self.gradients.after_exchange(0)
        yield None
        yield None
        self.step()

    def step(self, *_):
        if self.is_repeating:  # a test's loop may call this in place of the optimizer's method
            self.optimizer.step()
            return
        self.clock.set_gain(0, self.gain)
        self.clock.count_step()
        self.link.own_seconds += 2
        self.link.seconds += 3

    @contextmanager
    def open(self, schedulers=(), steps=None, knows_torchrun=False):
        """Stand for `quorate.distributed`."""
        objects = SimpleNamespace(
            list_schedulers=lambda _: schedulers, has_schedulers=bool(schedulers), accelerator=None
        )
        work = Work(self, self, objects, steps, knows_torchrun)
        with work.open(), ExitStack() as stack:
            stack.callback(self.script.between_passes.close)
            StepHooks(self.optimizer, self._run_step, stack)
            yield work


def run_together(function, size=2):
    """Return each rank's `function(rank, gather)`, or its error. The ranks are threads, of which one runs at a time."""
    lock = threading.Lock()
    barrier = threading.Barrier(size)
    sent = [None] * size
    results = [None] * size

    def run(rank):
        def gather(value):
            sent[rank] = json.dumps(value)
            lock.release()
            try:
                barrier.wait(60)
                found = list(map(json.loads, sent))
                barrier.wait(60)
            finally:
                lock.acquire()
            return found

        with lock:
            try:
                results[rank] = function(rank, gather)
            except Exception as error:
                results[rank] = error

    threads = [threading.Thread(target=run, args=(rank,)) for rank in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return results


def place_in_federation(cursor, workers=3, number=7, clock=None):
    """Return the place of a federation's worker, by default one that has come after the first `workers`."""
    return Place(number, workers, seed=0, is_fixed=False, share=Share(cursor, workers, 0, 1, clock or Clock()))


def run_script(text, names):
    """Run a text as the file `script.py`."""
    text = dedent(text).strip()
    lines = text.splitlines(keepends=True)
    with mock.patch.dict(linecache.cache, {"script.py": (len(text), None, lines, "script.py")}):
        exec(compile(text, "script.py", "exec"), names)
    return names
