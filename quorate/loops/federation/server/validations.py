"""The pooled validations of a run, and their models.

`validations.jsonl` has a line for each. `round`, `step` and `generation` name its model, and are null if that was not
the server's. `parties` and `samples` count its parties and held-out rows, and `absent` the parties that it lacks.
`values` has the pooled metrics, and `counts` the rows and the parties of each. `details` has the largest error of an
AUC or a C-index, the cells of a confusion matrix row by row, and the rows, positives and summed probabilities of a
calibration's bins, one after the other. With `privacy`, all these are estimates, and `noise` has the typical
error of each metric. `problem` says why a validation has no result.
`place` has the time on the script's clock, and the number of the validation among those of that time. `is_best` and
`written_at` follow. The other keys let a server give the same result to a party that comes later.

`best.safetensors` is the best model as a `state_dict`. The others are kept in `federation/validated/`, in the form of
the earlier models.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from quorate.core.files import to_json
from quorate.core.jsonl import append_line, read_lines
from quorate.core.tensor_files import write_tensors
from quorate.core.trees import Tree
from quorate.loops.federation.parties.pooling import Validation
from quorate.loops.federation.server.earlier_models import EarlierModels
from quorate.loops.federation.server.storage import STORE
from quorate.loops.federation.setup import Setup
from quorate.programs.rounds.messages import Mean
from quorate.programs.rounds.record import Record

BEST = "best.safetensors"
_LINES = "validations.jsonl"
_MOST_BYTES = 10 << 30  # of the kept models; the best one and the two latest are kept in any case
_FEWEST = 2
_COPIED = ("place", "absent", "problem", "goal", "fingerprint", "tickets", "workers", "reached", "best")


def open_validated_models(where: Path) -> EarlierModels:
    """Return the validated models of a run folder."""
    return EarlierModels(where / STORE, "validated")


def _write_line(validation: Validation) -> dict[str, Any]:
    line = {"parties": validation.parties, "samples": validation.rows, "values": validation.values}
    line["counts"] = {name: [each.rows, each.parties, each.is_infinite] for name, each in validation.means.items()}
    line["details"] = {name: each.details for name, each in validation.means.items() if each.details}
    line["noise"] = {name: each.noise for name, each in validation.means.items() if each.noise is not None}
    return line | {name: getattr(validation, name) for name in _COPIED}


def _read_line(line: Mapping[str, Any]) -> Validation:
    """Invert `_write_line`; the lines of 0.8 lack the later keys."""
    rows = line["samples"]
    counts = line.get("counts", dict.fromkeys(line["values"], (rows, line["parties"])))
    means = {name: Mean(line["values"].get(name), *each) for name, each in counts.items()}
    for name, details in line.get("details", {}).items():
        means[name] = means[name]._replace(details=tuple(details))
    for name, noise in line.get("noise", {}).items():
        means[name] = means[name]._replace(noise=noise)
    copied: dict[str, Any] = {"reached": (line["generation"] or 0, line["step"] or 0)}
    for name in line.keys() & _COPIED:
        copied[name] = tuple(line[name]) if isinstance(line[name], list) else line[name]
    version = -1 if line["round"] is None else line["round"]
    return Validation(version, line["parties"], rows, means, None, step=line["step"])._replace(**copied)


class Validations:
    """Writes a run folder's validations."""

    def __init__(self, where: Path) -> None:
        self._where = where
        self._models = open_validated_models(where)
        lines = list(read_lines(where / _LINES)) if (where / _LINES).exists() else []
        self.recorded = list(map(_read_line, lines))
        """All validations, in their order."""
        self._best = next((_read_line(each) for each in reversed(lines) if each["is_best"]), None)
        steps = set(self._models.list_steps())
        # A later model of the same step replaces the earlier one.
        self._versions = {each.step: each.version for each in self.recorded if each.step in steps}

    def keeps_model(self, validation: Validation) -> bool:
        """Return whether the model of a recorded validation is still there."""
        return validation.step is not None and self._versions.get(validation.step) == validation.version

    def load_model(self, validation: Validation) -> Tree:
        """Return the flat parts of that model."""
        assert validation.step is not None
        return self._models.load(validation.step)[1]

    def add(self, validation: Validation, kept: tuple[Record, Tree] | None, setup: Setup) -> str:
        """Record a validation with its model; return which model that is, in words."""
        line: dict[str, Any] = dict.fromkeys(("round", "step", "generation"))
        note = "a model that the server does not have"
        if validation.version >= 0:
            note = f"the model of round {validation.version}, which the server no longer has"
        is_best = False
        if kept is not None:
            record, model = kept
            line = {"round": record.version, "step": record.step, "generation": record.generation}
            is_best, verdict = self._compare(validation)
            note = f"the model of round {record.version} and step {record.step}{verdict}"
            self._models.write(record, model)
            self._versions[record.step] = record.version
        line |= _write_line(validation)
        line |= {"is_best": is_best, "written_at": datetime.now(UTC).isoformat(timespec="milliseconds")}
        self.recorded.append(_read_line(line))
        if kept is not None and is_best:
            self._best = self.recorded[-1]
            partial = self._where / f"{BEST}.partial"
            write_tensors(partial, setup.make_state_dict(kept[1]))
            os.replace(partial, self._where / BEST)
        append_line(self._where / _LINES, to_json(line), drop_torn=True)
        self._drop_old_models(setup.count_bytes())
        return note

    def _compare(self, validation: Validation) -> tuple[bool, str]:
        """Return whether a model is the best so far, and words for that."""
        if validation.goal is None or validation.goal[0] not in validation.values:
            return False, ""
        name, maximizes = validation.goal
        if self._best is not None and name in self._best.values:
            rows = self._best.means[name].rows
            if validation.means[name].noise is not None:  # a noisy count says nothing of which rows are missing
                rows = validation.means[name].rows
            if validation.means[name].rows < rows:
                return False, f", which is not compared with the best one, since that had {rows:,} rows"
            change = validation.values[name] - self._best.values[name]
            if validation.means[name].rows == rows and not (change > 0 if maximizes else change < 0):
                return False, ""
        return True, ", the best so far"

    def _drop_old_models(self, model_bytes: int) -> None:
        best = None if self._best is None else self._best.step
        steps = [each for each in self._models.list_steps() if each != best]
        for step in steps[: -max(_FEWEST, _MOST_BYTES // model_bytes)]:
            self._models.remove(step)
            self._versions.pop(step, None)
