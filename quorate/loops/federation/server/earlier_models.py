"""The earlier models that a server keeps in `federation/earlier/`, so that a run can return to one.

Each is a file `STEP.safetensors` with the flat parts of the model, and `STEP.json` with the server's record.
"""

from __future__ import annotations

from math import inf
from pathlib import Path

from pydantic import ValidationError

from quorate.core.errors import RunError
from quorate.core.files import write_atomically
from quorate.core.trees import Tree
from quorate.network.serialization import load_tree, save_tree
from quorate.programs.rounds.record import Record

_MOST = 8
_PARTS = 10  # of a run, after each of which a model is kept
_GROWTH = 1.25  # of the step, if the length of the run is unknown
_SECONDS = 600.0  # after which a further one is kept in any case


class EarlierModels:
    """The models of a server's store; recent ones lie closer together than old ones."""

    def __init__(self, store: Path, name: str = "earlier") -> None:
        self._folder = store / name
        self._last: tuple[int, float] | None = None  # the step and the run's time

    def list_steps(self) -> list[int]:
        """Return the steps of the complete models, in rising order."""
        return sorted(int(each.stem) for each in self._folder.glob("*.json") if each.stem.isdecimal())

    def load(self, step: int) -> tuple[Record, Tree]:
        """Return the record and the flat parts of a model, or raise a `RunError` that lists the others."""
        steps = self.list_steps()
        if step not in steps:
            hint = f"--step with one of {', '.join(map(str, steps))}" if steps else "this run has kept none yet"
            raise RunError(f"the server has kept no model of step {step}", hint)
        path = self._folder / f"{step}.json"
        try:
            record = Record.model_validate_json(path.read_bytes())
        except ValidationError as error:
            raise RunError(f"`{path}` is damaged", "take another step") from error
        return record, load_tree(path.with_suffix(".safetensors"))

    def is_due(self, step: int, seconds: float, steps: int | None) -> bool:
        """Return whether to keep the model of a step; if so, the next one is counted from it."""
        if self._last is None:
            self._last = (max((each for each in self.list_steps() if each <= step), default=-1), seconds)
        last, then = self._last
        due = last * _GROWTH if steps is None else last + steps / _PARTS
        if step == last or (0 <= last < step < due and seconds < then + _SECONDS):
            return False
        self._last = (step, seconds)
        return True

    def write(self, record: Record, model: Tree) -> None:
        """Keep a model."""
        self._folder.mkdir(exist_ok=True)
        self.remove(record.step)
        save_tree(self._folder / f"{record.step}.safetensors", model)
        write_atomically(self._folder / f"{record.step}.json", record.model_dump_json().encode())

    def add(self, record: Record, model: Tree) -> None:
        """Keep a model, and drop those that are needed least."""
        self.write(record, model)
        self._remove_abandoned(record)
        steps = [each for each in self.list_steps() if each <= record.step]
        while len(steps) > _MOST:
            self.remove(steps.pop(min(range(len(steps)), key=lambda each: _measure_need(steps, each))))

    def _remove_abandoned(self, present: Record) -> None:
        """Drop the models that the run has gone back behind, once it has passed their steps again."""
        returned = present.returned_to
        for step in self.list_steps():
            if returned is not None and returned < step < present.step:
                record = Record.model_validate_json((self._folder / f"{step}.json").read_bytes())
                if record.generation < present.generation:
                    self.remove(step)

    def remove(self, step: int) -> None:
        """Drop the model of a step."""
        for suffix in ("json", "safetensors"):
            (self._folder / f"{step}.{suffix}").unlink(missing_ok=True)


def _measure_need(steps: list[int], place: int) -> float:
    """Return the gap that a model would leave, relative to its age."""
    if place == len(steps) - 1:
        return inf
    before = steps[place - 1] if place else -steps[1]
    return (steps[place + 1] - before) / (steps[-1] - steps[place])
