"""Survival of elastic runs under random machine failures.

Four machines, each a network namespace, train a digits model elastically; two of them can never reach each other. Again
and again one of these happens, at random: a worker is killed, or frozen for some seconds; a worker joins; a link is cut
and mended; the coordinator is frozen, or killed and the run resumed. Two connected workers always remain. When a run
ends, the next one begins, until all events have happened.

Each run has to finish, its model has to be exported, and each sample and step has to count once, which the model itself
records (`counting.py`). No event may stop training for longer than `timeout` in [processes].

Needs root and a command that lays out network namespaces and can cut single links: `--netlab COMMAND`, or the
environment variable NETLAB. An event takes 1.5 seconds or the pause that it causes, a restart some more.

Reading: Four machines train while workers and the coordinator are killed or frozen, links are cut, and workers join. No
run should be lost, and the model of every run should be exportable.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from benchmarks.processes.churn import TASK, first_workers, miscounted
from benchmarks.support.figures import figure, quartiles, run, skip

MACHINES, FIRST = 4, 2  # the first workers are on machine 0, where the coordinator is
SEPARATED = (2, 3)
TIMEOUT = 20  # seconds
EFFECTIVE = 1.5  # seconds in which an event has stopped training, if it does
STARTING = 600.0  # seconds in which processes start or end, even on a busy machine
EVENTS = ("kill", "freeze", "join", "join", "cut", "cut", "freeze the coordinator", "restart")
RECIPE = f"""
seed = 1
[task]
name = "numbered.py:numbered"
[program]
name = "synchronous_sgd"
steps = {{steps}}
batch = 16
[optimizer]
name = "sgd"
lr = 0.05
[processes]
timeout = {TIMEOUT}
patience = {2 * TIMEOUT}
[record]
metrics = 1
evaluate = 0
checkpoint = 25
"""


class Trial:
    """One elastic run, and what happens to its machines.

    Attributes:
        waited: the kind of each event, and the longest time without a step that followed, in seconds.
    """

    def __init__(self, folder: Path, steps: int, netlab: str, lab: str, chance: random.Random) -> None:
        self.folder, self.out, self.netlab, self.lab, self.chance = folder, folder / "run", netlab, lab, chance
        self.waited: list[tuple[str, float]] = []
        self._joined: list[tuple[int, subprocess.Popen[bytes]]] = []
        self._frozen: set[int] = set()  # processes
        self._cut = {SEPARATED}
        self._undo: list[tuple[threading.Timer, Callable[[], None]]] = []  # what ends a state, and how
        shutil.copy(TASK, folder / "numbered.py")
        (folder / "recipe.toml").write_text(RECIPE.format(steps=steps))
        self._lab("up", str(MACHINES))
        self._lab("set", "-".join(map(str, SEPARATED)), "--link", "down")
        first = ("--workers", FIRST, "--elastic", "--host", "10.77.0.1", "--out", self.out)
        self._coordinator = self._start(0, "run", folder / "recipe.toml", *first)

    def _lab(self, *words: str) -> None:
        subprocess.run([self.netlab, *words, "--lab", self.lab], check=True, stdout=subprocess.DEVNULL)

    def _start(self, machine: int, *words: object) -> subprocess.Popen[bytes]:
        command = [self.netlab, "run", str(machine), "--lab", self.lab, "--", sys.executable, "-m", "quorate"]
        environment = os.environ | {"SECONDS_PER_LOSS": "0.03", "OMP_NUM_THREADS": "1"}
        with (self.folder / f"{machine}.log").open("ab") as log:
            words = (*command, *map(str, words))
            return subprocess.Popen(words, env=environment, cwd=self.folder, stdout=log, stderr=log)

    def _step(self) -> int:
        """Return the newest recorded step."""
        path = self.out / "metrics.jsonl"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []  # the last one may be half written
        return int(json.loads(lines[-1])["step"]) if lines else 0

    def _workers(self) -> dict[int, int]:
        """Return the machines of the living workers, by process."""
        joined = {process.pid: machine for machine, process in self._joined if process.poll() is None}
        return dict.fromkeys(first_workers(self.out).values(), 0) | joined

    def _epochs(self) -> list[list[str]]:
        """Return the names of the members of each epoch."""
        path = self.out / "events.jsonl"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [line["members"] for line in map(json.loads, lines) if "epoch" in line]

    def _members(self) -> dict[int, int]:
        """Return the machines of those workers that train; others may still be starting, or are left out."""
        hosts = {name.partition("-")[2] for name in self._epochs()[-1]}
        return {process: machine for process, machine in self._workers().items() if f"rank{machine}" in hosts}

    def _suffice(self, without: int | None = None, cut: tuple[int, ...] = ()) -> bool:
        """Return whether two workers that can go on would remain."""
        cuts = {*self._cut, cut}
        workers = {process: machine for process, machine in self._members().items() if process != without}
        usable = [each for process, each in workers.items() if process not in self._frozen and (0, each) not in cuts]
        return any(
            tuple(sorted((one, other))) not in cuts for at, one in enumerate(usable) for other in usable[at + 1 :]
        )

    def _happen(self, kind: str) -> bool:
        """Let something happen; return False if it can't now."""
        workers, until = self._workers(), time.monotonic() + self.chance.uniform(0.5, 6.0)
        process = self.chance.choice(sorted(workers))
        used = sorted(set(self._members().values()))
        pair = tuple(sorted(self.chance.sample(used if len(used) > 1 else range(MACHINES), 2)))
        empty = sorted(set(range(MACHINES)) - set(workers.values()))
        if kind == "join" and empty:
            self._join(self.chance.choice(empty))
        elif kind == "kill" and self._suffice(without=process):
            os.kill(process, signal.SIGKILL)
        elif kind == "freeze" and process not in self._frozen and self._suffice(without=process):
            self._freeze(process, until)
        elif kind == "cut" and pair not in self._cut and self._suffice(cut=pair):
            self._cut.add(pair)
            self._lab("set", f"{pair[0]}-{pair[1]}", "--link", "down")
            self._end_at(until + 5.0, partial(self._mend, pair))
        elif kind == "freeze the coordinator" and self._coordinator.pid not in self._frozen:
            self._freeze(self._coordinator.pid, until)
        elif kind == "restart" and self.chance.random() < 0.3:
            self._restart()
        else:
            return False
        return True

    def _join(self, machine: int) -> None:
        address = json.loads((self.out / "run.json").read_text())["address"]
        self._joined.append((machine, self._start(machine, "join", address)))

    def _begin(self) -> None:
        """Wait until training begins, and let the other machines join; one of the separated ones has to stay out."""
        before = len(self._epochs())
        self._wait(lambda: self._is_over() or len(self._epochs()) > before, "training begins")
        for machine in range(1, MACHINES):
            self._join(machine)
        whole = FIRST + MACHINES - 2
        self._wait(lambda: self._is_over() or len(self._epochs()[-1]) >= whole, "the other machines join")

    def _freeze(self, process: int, until: float) -> None:
        os.kill(process, signal.SIGSTOP)
        self._frozen.add(process)
        self._end_at(until, partial(self._thaw, process))

    def _thaw(self, process: int) -> None:
        self._frozen.discard(process)
        with suppress(ProcessLookupError):
            os.kill(process, signal.SIGCONT)

    def _mend(self, pair: tuple[int, int]) -> None:
        self._lab("set", f"{pair[0]}-{pair[1]}", "--link", "up")
        self._cut.discard(pair)

    def _restart(self) -> None:
        """Kill the coordinator, and resume the run when its workers have noticed that."""
        self._end_states()
        self._coordinator.kill()
        self._coordinator.wait()
        self._wait(lambda: not self._workers(), "the workers end without their coordinator")
        self._coordinator = self._start(0, "resume", self.out)
        self._begin()

    def _end_at(self, until: float, end: Callable[[], None]) -> None:
        """End a state on time, on another thread: the command for the network may take seconds on a busy machine."""
        timer = threading.Timer(until - time.monotonic(), end)
        self._undo.append((timer, end))
        timer.start()

    def _end_states(self) -> None:
        """End all states now; some may have ended."""
        for timer, end in self._undo:
            timer.cancel()
            timer.join()
            end()
        self._undo.clear()

    def _wait(self, condition: Callable[[], bool], what: str) -> float:
        """Return after how many seconds a condition is met.

        Raises:
            RuntimeError: if it takes too long.
        """
        began = time.monotonic()
        while not condition():
            if time.monotonic() - began > STARTING:
                raise RuntimeError(f"{STARTING:g} s were not enough until {what}")
            time.sleep(0.02)
        return time.monotonic() - began

    def _is_over(self) -> bool:
        return self._coordinator.poll() is not None

    def disturb(self, events: int) -> None:
        """Let at most so many things happen until the run ends, and wait for that.

        Raises:
            RuntimeError: if training, or a process, does not go on or end.
        """
        self._begin()
        while not self._is_over() and len(self.waited) < events:
            kind = self.chance.choice(EVENTS)
            if not self._workers() or not self._happen(kind):
                continue
            print(f"step {self._step()}: {kind}", file=sys.stderr, flush=True)
            self.waited.append((kind, self._longest_pause()))
        self._end_states()
        self._wait(self._is_over, "the run ends")
        self._wait(lambda: not self._workers(), "all workers end")

    def _longest_pause(self) -> float:
        """Return the longest time without a step, from now until training goes on; the end of the run is no pause."""
        began, longest = time.monotonic(), 0.0
        while not self._is_over() and time.monotonic() < began + EFFECTIVE:
            before = self._step()
            seconds = self._wait(lambda before=before: self._is_over() or self._step() != before, "training goes on")
            if self._step() != before:
                longest = max(longest, seconds)
        return longest

    def export(self) -> bool:
        """Return whether the model can be exported."""
        words = [sys.executable, "-m", "quorate", "export", str(self.out)]
        return subprocess.run(words, cwd=self.folder, stdout=subprocess.DEVNULL, check=False).returncode == 0

    def close(self) -> None:
        """End all processes, and the network."""
        self._end_states()
        self._lab("down", "--kill")


def main() -> None:
    """Begin runs until all events have happened."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="10 events")
    parser.add_argument("--events", type=int, help="number of events; default: 200")
    parser.add_argument("--seed", type=int, default=0, help="chooses the events")
    parser.add_argument("--netlab", default=os.environ.get("NETLAB"), help="default: $NETLAB")
    parser.add_argument("--lab", default="qrandom", help="the name of the network; default: %(default)s")
    options = parser.parse_args()
    if not options.netlab:
        skip("it needs a command that lays out network namespaces: --netlab COMMAND, or NETLAB=COMMAND")
    events, steps = options.events or (10 if options.quick else 200), 200 if options.quick else 2000
    chance, waited = random.Random(options.seed), list[tuple[str, float]]()
    runs, lost, exported, left_out, wrong = 0, 0, 0, 0, [0.0]
    while len(waited) < events:
        folder = Path(tempfile.mkdtemp(prefix="random-machines-"))
        trial = Trial(folder, steps, options.netlab, options.lab, chance)
        runs += 1
        try:
            trial.disturb(events - len(waited))
            facts = json.loads((trial.out / "run.json").read_text())
            if facts["status"] != "finished":
                raise RuntimeError(facts["error"])
            wrong.append(miscounted(trial.out, facts["result"]))
            exported += trial.export()
            left_out += (trial.out / "events.jsonl").read_text().count('"left_out"')
        except RuntimeError as error:
            lost += 1
            print(f"lost, see {folder}: {error}", file=sys.stderr, flush=True)
        finally:
            trial.close()
        waited += trial.waited or [("start", 0.0)]
        if not lost:
            shutil.rmtree(folder)
    kinds = {kind: sum(kind == each for each, _ in waited) for kind in dict.fromkeys(EVENTS)}
    lost_runs = {"runs": runs, "events": kinds, "left_out": left_out, "seed": options.seed}
    table = f"{len(waited)} random events in elastic runs"
    figure("elastic runs lost", lost, 0, at_least=False, table=table, row="runs lost", **lost_runs)
    exports = {"table": table, "row": "models that can't be exported"}
    figure("models that can't be exported", runs - lost - exported, 0, at_least=False, **exports)
    figure("largest error in the count of a sample, uses", max(wrong), 0.01, at_least=False)
    seconds = [each for kind, each in waited if kind != "restart"]
    low, middle, high = quartiles(seconds)
    by_kind = {kind: round(max((each for name, each in waited if name == kind), default=0.0), 1) for kind in kinds}
    figure("longest time without a step, seconds", max(seconds), TIMEOUT, at_least=False, longest=by_kind)
    figure("median time without a step, seconds", middle, quartiles=[low, high])


if __name__ == "__main__":
    run(main)
