"""Runs a language model whose blocks are split over several machines in sequence, for one leader that holds the texts.

Each stage of the model may be replicated on several machines. All replicas get the same hidden states in the same
order, and so have equal key-value caches; the first replica's answer is used, and if it is lost, the next one's. The
leader keeps each stage's inputs for unfinished texts. A machine that reconnects rebuilds its cache from them, with the
same number of rows in each step, so that the results are bit-identical.

Source: Budhiraja, Marzullo, Schneider and Toueg, "The primary-backup approach", in Mullender, "Distributed systems",
1993; Schneider, "Implementing fault-tolerant services using the state machine approach", ACM Computing Surveys 1990.
"""

from __future__ import annotations

import threading
import time
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from quorate.serving.generation.batches import Stopping
from quorate.tasks.language.generation import OneMachine
from quorate.tasks.language.model import LanguageModel
from quorate.tasks.language.rows import Rows

_QUIET = 10.0  # seconds between two lines of the log about one stage


class Step(NamedTuple):
    """The input of a stage in one decoding step.

    Args:
        number: the step's number, starting at 1.
        hidden: (rows, width).
    """

    number: int
    rows: tuple[Rows, ...]
    hidden: Tensor

    def without(self, text: int) -> Step | None:
        """Return this step with a finished text's rows marked as unused; None if no other text is left in it."""
        rows = tuple(each._replace(text=0) if each.text == text else each for each in self.rows)
        return self._replace(rows=rows) if any(each.text for each in rows) else None


class Machine(Protocol):
    """A connected machine that has loaded its blocks."""

    def compute(self, stage: Stage, step: Step, answers: bool) -> None:
        """Send the machine a step to compute; if `answers` is set, its output goes to `Chain.record_answer`."""

    def forget(self, text: int) -> None:
        """Tell the machine that a text has ended, so that it can free the text's cache."""


class Stage:
    """A range of consecutive model blocks, the machines that hold them, and the steps kept for replay.

    Args:
        begin: index of the first block.
        end: index after the last block.
        machines: names of the machines that hold these blocks; the first is the primary.
    """

    def __init__(self, begin: int, end: int, machines: Sequence[str]) -> None:
        """Define a stage as the model blocks from `begin` to `end`, held by the named machines."""
        self.begin, self.end, self.machines = begin, end, tuple(machines)
        self.steps, self.number = list[Step](), 0
        self.answers = dict[str, tuple[int, Tensor]]()
        """The latest answer of each machine, and its step."""

    def add(self, rows: Sequence[Rows], hidden: Tensor) -> Step:
        """Record a new step's input for replay, and return the step."""
        self.number += 1
        self.steps.append(Step(self.number, tuple(rows), hidden))
        return self.steps[-1]

    def forget(self, text: int) -> None:
        """Drop the recorded steps that are needed only for a finished text."""
        self.steps = [kept for each in self.steps if (kept := each.without(text)) is not None]

    def steps_behind(self, machine: str) -> int:
        """Return how many of the recorded steps a machine has yet to compute."""
        return min(self.number - self.last_answered_step(machine), len(self.steps))

    def last_answered_step(self, machine: str) -> int:
        """Return the latest step that a machine has answered."""
        return self.answers[machine][0] if machine in self.answers else 0


class Chain:
    """Computes logits by passing hidden states through all stages, on this machine and on others.

    Args:
        model: the leader's part of the model: the embedding, the output layer, and its own blocks.
        name: the leader's name.
        stages: the stages, in the order of the model's blocks.
        patience: seconds after which a spare machine's answer is accepted too.
        log: receives lines about machines that come and go.
    """

    def __init__(
        self,
        model: LanguageModel,
        name: str,
        stages: Sequence[Stage],
        patience: float = 1.0,
        log: Callable[[str], None] = lambda text: None,
    ) -> None:
        """Set up inference through stages of model blocks; this machine, `name`, computes the model's two ends."""
        self.name, self.stages, self._patience, self._log = name, tuple(stages), patience, log
        self._ends, self._blocks = OneMachine(model), stages[-1].end
        self._own = {stage: OneMachine(model) for stage in stages if name in stage.machines}
        self._machines, self._changed = dict[str, Machine](), threading.Condition()
        self._told, self._closed = 0.0, False

    def close(self) -> None:
        """Abort the computations that are waiting for other machines."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    # Machines

    def add_machine(self, name: str, machine: Machine) -> None:
        """Register a machine that has loaded its blocks, and replay to it the steps that it has missed."""
        with self._changed:
            self._machines[name] = machine
            for stage in self.stages:
                if name in stage.machines:
                    stage.answers.pop(name, None)
                    for step in stage.steps:
                        machine.compute(stage, step, answers=step is stage.steps[-1])
            self._changed.notify_all()
        self._log(f"{name} has joined")

    def remove_machine(self, name: str, machine: Machine) -> None:
        """Remove a machine whose connection is lost, unless it has already reconnected."""
        with self._changed:
            if self._machines.get(name) is not machine:
                return
            del self._machines[name]
            self._changed.notify_all()
        self._log(f"{name} is lost")

    def record_answer(self, name: str, begin: int, number: int, hidden: Tensor) -> None:
        """Store a machine's output for step `number` of the stage that starts at block `begin`, and wake up waiters."""
        with self._changed:
            for stage in self.stages:
                if stage.begin == begin and name in stage.machines and number >= stage.last_answered_step(name):
                    stage.answers[name] = number, hidden
            self._changed.notify_all()

    def state(self) -> Mapping[str, Any]:
        """Return for each machine whether it is connected, how many steps it is behind, and which blocks it holds."""
        with self._changed:
            names = dict.fromkeys(name for stage in self.stages for name in stage.machines)
            return {
                name: {
                    "connected": name == self.name or name in self._machines,
                    "behind": max(stage.steps_behind(name) for stage in self.stages if name in stage.machines),
                    "blocks": [
                        f"{stage.begin} to {stage.end - 1}" + ("" if stage.machines[0] == name else " (spare)")
                        for stage in self.stages
                        if name in stage.machines
                    ],
                }
                for name in names
            }

    # Texts

    def logits(self, tokens: Tensor, rows: Sequence[Rows]) -> Tensor:
        """Pass the tokens through all stages, and return the next-token logits of each text."""
        return self._ends.compute_on_device(self._compute_blocks(tokens, rows), rows, self._blocks)

    def all_logits(self, tokens: Tensor, rows: Rows) -> Tensor:
        """Pass one text's tokens through all stages, and return the logits at every position."""
        hidden = self._compute_blocks(tokens, [rows])
        return self._ends.compute_on_device(hidden, [rows], self._blocks, outputs=rows.tokens)

    def _compute_blocks(self, tokens: Tensor, rows: Sequence[Rows]) -> Tensor:
        """Embed the tokens and return the hidden states after all stages; a text at position 0 is reset first."""
        for text, start, _ in rows:
            if start == 0:
                self.forget(text)
        hidden = self._ends.compute(tokens, rows, 0, 0)
        for stage in self.stages:
            hidden = self._run_stage(stage, hidden, rows)
        return hidden

    def forget(self, text: int) -> None:
        """Drop a text's cached state from all stages and machines, including this one."""
        with self._changed:
            for stage in self.stages:
                stage.forget(text)
            for machine in self._machines.values():
                machine.forget(text)
        for own in (self._ends, *self._own.values()):
            own.forget(text)

    def _run_stage(self, stage: Stage, hidden: Tensor, rows: Sequence[Rows]) -> Tensor:
        """Pass hidden states through one stage, locally or on its machines, and wait for the output."""
        if stage.machines == (self.name,):
            return self._own[stage].compute(hidden, rows, stage.begin, stage.end)
        with self._changed:
            step = stage.add(rows, hidden)
            for name in stage.machines:
                if name in self._machines:
                    self._machines[name].compute(stage, step, answers=True)
        began = time.monotonic()
        while True:
            with self._changed:
                found = self._find_answer(stage, step.number, time.monotonic() - began > self._patience)
                if found is not None:
                    return found
                if self._closed:
                    raise Stopping
                behind = self._next_local_step(stage)
                if behind is None:
                    self._changed.wait(0.05)
            if behind is not None:  # compute locally meanwhile, in case the other machines are lost
                self._catch_up(*behind)
            if time.monotonic() - began > self._patience:
                self._log_waiting(stage)

    def _find_answer(self, stage: Stage, number: int, late: bool) -> Tensor | None:
        """Return a stage's output for a step from its primary machine, or from any machine if `late`.

        The result is None if the output is not there.
        """
        there = [name for name in stage.machines if name == self.name or name in self._machines]
        ready = [name for name in there if stage.last_answered_step(name) >= number - 1] or there
        for name in ready if late else ready[:1]:
            if stage.last_answered_step(name) == number:
                return stage.answers[name][1]
        return None

    def _next_local_step(self, wanted: Stage) -> tuple[Stage, Step] | None:
        """Return the next (stage, step) that the leader has yet to compute itself, as a spare or as the only one left.

        Args:
            wanted: the stage that has priority.
        """
        for stage in sorted(self._own, key=lambda each: each is not wanted):
            place = bisect_right(stage.steps, stage.last_answered_step(self.name), key=lambda step: step.number)
            if place < len(stage.steps):
                return stage, stage.steps[place]
        return None

    def _catch_up(self, stage: Stage, step: Step) -> None:
        """Compute a recorded step of a stage on the leader, and store the output as its answer."""
        self.record_answer(
            self.name,
            stage.begin,
            step.number,
            self._own[stage].compute(step.hidden, step.rows, stage.begin, stage.end),
        )

    def _log_waiting(self, stage: Stage) -> None:
        """Log, at a limited rate, that none of a stage's machines is connected."""
        now = time.monotonic()
        if now - self._told > _QUIET and not any(name in (self.name, *self._machines) for name in stage.machines):
            self._told = now
            self._log(f"waiting for {' or '.join(stage.machines)}, with blocks {stage.begin} to {stage.end - 1}")
