"""A virtual federation whose operator replaces the server, stops runs, and watches the display."""

from __future__ import annotations

import itertools
import shutil
from pathlib import Path

from quorate.loops.federation.server.run_identity import RunIdentity
from quorate.loops.federation.server.speedometer import Speedometer
from quorate.loops.federation.wire import RunClaim
from tests.loops.federation.virtual import World

_LOOK = 0.25  # seconds between two looks at the display


class OperatedWorld(World):
    """Its folders are in the working directory. It fails as soon as a run hears a worker of an earlier one.

    Its scripts name their runs, since others would continue in the next folder of a killed server.
    """

    def __init__(self, monkeypatch, store_every):
        super().__init__(monkeypatch, store_every)
        self.judge = self._judge
        self.leftovers = []
        self.compared = 0
        self._ids = map(str, itertools.count())
        self._identity = Path("net")
        self._out = Path("run")
        self._display = Speedometer()
        self._samples = []  # times and steps since the last interruption
        self._stalled = set()
        self._open_folder()
        self._look()

    def _open_folder(self):
        for each in (self._identity, self._out):
            each.mkdir(exist_ok=True, parents=True)
        (self._out / "run.json").touch()
        self._run = RunIdentity(self._identity, self._out, next(self._ids), self.log)

    def crash(self, seconds, keeps_folder=True):
        super().crash(seconds, keeps_folder)
        if not keeps_folder:
            self._open_folder()
        self._display = Speedometer()
        self._display.begin(self.stored[0].step if self.stored else 0, self.now)

    def replace_server(self, seconds):
        """Continue on a machine that has the identity folder as it was before the first run."""
        shutil.rmtree(self._identity)
        self.crash(seconds, keeps_folder=False)

    def stop(self, seconds, out, is_killed):
        """End the run, and serve the next one in the folder `out`; the workers that have connected are left over."""
        for each in self.machines:
            if each.claim is None:
                each.kill()
            elif each.is_connected and not is_killed:
                each.claim = each.claim.model_copy(update={"is_stopped": True})
        self.leftovers = list(self.machines)
        if not is_killed:
            self._run.end()
        self._out = Path(out)
        self.crash(seconds, keeps_folder=False)

    def _judge(self, machine):
        self._run.note_training(self.stored[0].training if self.stored else 0)
        rejected = self._run.judge(machine.claim, machine.hello.training)
        assert (rejected is not None) == (machine in self.leftovers), rejected
        if rejected is None:
            machine.claim = self._run.make_claim(machine.claim or RunClaim(name=self._out.name))
        return rejected

    def join(self, machine):
        super().join(machine)
        self._stalled.discard(machine.connection.worker)
        self._count_workers()

    def leave(self, machine):
        super().leave(machine)
        self._count_workers()

    def note_problem(self, worker, kind, text):
        super().note_problem(worker, kind, text)
        if kind == "stalled":
            self._stalled.add(worker)
            self._count_workers()

    def note_recovery(self, worker):
        super().note_recovery(worker)
        self._stalled.discard(worker)
        self._count_workers()

    def _count_workers(self):
        self._display.set_workers(len(self._joined.keys() - self._stalled))
        if not self._display.workers:
            self._samples.clear()

    def note_model(self, record, state, summary):
        super().note_model(record, state, summary)
        if summary is None:
            self._display.begin(record.step, self.now)
            self._samples.clear()
        else:
            self._display.add_round(record.step, self.now)
        if not self._samples and (summary or not record.step):
            self._samples.append((self.now, record.step))

    def _look(self):
        """Compare the display with the steps that this simulation has counted by looking at the server's model."""
        self.after(_LOOK, self._look)
        if self.server is None or not self.server.has_model:
            return
        step = self.server.record.step
        speed = self._display.measure(self.now)
        assert self._display.step == step
        if not any(each.is_connected for each in self.machines):
            assert speed == 0
        if not self._samples or self.server.record.is_over:
            return
        self._samples.append((self.now, step))
        still = self.now - next(time for time, then in self._samples if then == step)
        if still > 45:
            assert not speed
        elif not still and self.now > self._samples[0][0] + 3:
            # The last ten seconds, with all of a pause in which they begin.
            since = max(self.now - 10, self._samples[0][0] + 0.5)  # steps of before an interruption arrive first
            first = max(then for time, then in self._samples if time <= since)
            began = next(time for time, then in self._samples if then == first)
            error = abs(speed * (self.now - began) - (step - first))
            # A round has up to four steps.
            assert error < max(5, 0.1 * (step - first)), (speed, self.now, step, began, first)
            self.compared += 1
