"""The pooled validations of a run, and their models.

`validations.jsonl` has a line for each, with the keys `round`, `step`, `generation`, `parties`, `samples`, `values`,
`place`, `is_best` and `written_at`; the first three are null if the model was not the server's. `place` has the time on
the script's clock, and the number of the validation among those of that time. `best.safetensors` is the best model as a
`state_dict`. The others are kept in `federation/validated/`, in the form of the earlier models.
"""

from __future__ import annotations

import os
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from quorate.core.files import to_json
from quorate.core.jsonl import append_line, read_lines
from quorate.core.tensor_files import write_tensors
from quorate.core.trees import Tree
from quorate.loops._federation.parties.meetings import Validation
from quorate.loops._federation.server.earlier_models import EarlierModels
from quorate.loops._federation.server.storage import STORE
from quorate.loops._federation.setup import Setup
from quorate.programs._rounds.record import Record

BEST = "best.safetensors"
_LINES = "validations.jsonl"
_MOST_BYTES = 10 << 30  # of the kept models; the best one and the two latest are kept in any case
_FEWEST = 2


def open_validated_models(where: Path) -> EarlierModels:
    """Return the validated models of a run folder."""
    return EarlierModels(where / STORE, "validated")


class Validations:
    """Writes a run folder's validations."""

    def __init__(self, where: Path) -> None:
        self._where = where
        self._models = open_validated_models(where)
        lines = list(read_lines(where / _LINES)) if (where / _LINES).exists() else []
        self._best: dict[str, Any] | None = next((each for each in reversed(lines) if each["is_best"]), None)
        self._by_place = {tuple(each["place"]): each for each in lines if each.get("place")}

    def find(self, place: tuple[int, int]) -> Validation | None:
        """Return the last validation at a place, without its goal."""
        line = self._by_place.get(place)
        if line is None:
            return None
        version = -1 if line["round"] is None else line["round"]
        return Validation(version, line["parties"], line["samples"], line["values"], None, place)

    def add(self, validation: Validation, kept: tuple[Record, Tree] | None, setup: Setup) -> str:
        """Record a validation with its model; return which model that is, in words."""
        line: dict[str, Any] = dict.fromkeys(("round", "step", "generation"))
        line |= {"parties": validation.parties, "samples": validation.rows, "values": validation.values}
        line["place"] = validation.place
        if validation.place is not None:
            self._by_place[validation.place] = line
        note = "the parties' own models, which the server does not have"
        if validation.version >= 0:
            note = f"the model of round {validation.version}, which the server no longer has"
        is_best = False
        if kept is not None:
            record, model = kept
            line |= {"round": record.version, "step": record.step, "generation": record.generation}
            is_best, verdict = self._compare(validation)
            note = f"the model of round {record.version} and step {record.step}{verdict}"
            self._models.write(record, model)
        line |= {"is_best": is_best, "written_at": datetime.now(UTC).isoformat(timespec="milliseconds")}
        if kept is not None and is_best:
            self._best = line
            partial = self._where / f"{BEST}.partial"
            write_tensors(partial, setup.make_state_dict(kept[1]))
            os.replace(partial, self._where / BEST)
        append_line(self._where / _LINES, to_json(line), drop_torn=True)
        self._drop_old_models(setup.count_bytes())
        return note

    def _compare(self, validation: Validation) -> tuple[bool, str]:
        """Return whether a model is the best so far, and words for that."""
        if validation.goal is None:
            return False, ""
        name, maximizes = validation.goal
        best = self._best
        if best is not None and validation.rows < best["samples"]:
            return False, f", which is not compared with the best one, since that had {best['samples']:,} rows"
        if best is not None and validation.rows == best["samples"] and name in best["values"]:
            change = validation.values[name] - best["values"][name]
            if not (change > 0 if maximizes else change < 0) and validation.version != best["round"]:
                return False, ""
        return True, ", the best so far"

    def _drop_old_models(self, model_bytes: int) -> None:
        best = None if self._best is None else self._best["step"]
        steps = [each for each in self._models.list_steps() if each != best]
        for step in steps[: -max(_FEWEST, _MOST_BYTES // model_bytes)]:
            self._models.remove(step)
