"""The files through which `quorate rehearse` and the loops of a script's processes tell each other what they know."""

from __future__ import annotations

import itertools
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import nn

from quorate.core.errors import QuorateError
from quorate.loops.rehearsal.link import Link
from quorate.loops.rehearsal.plain import PlainRecorder, PlainRun
from quorate.loops.rehearsal.worker import WorkerRecorder, WorkerRun
from quorate.loops.script.wrappers import unwrap_optimizers
from quorate.loops.settings import LoopSettings
from quorate.programs.auto_choice.rehearsed import tell_auto

VARIABLE = "QUORATE_REHEARSAL"
"""The environment variable with the folder of the files; only the command sets it."""
LINK, REFUSAL = "link.json", "refusal.json"
_LOOPS = itertools.count()


class Recording:
    """The files of one of a script's loops, which are numbered as they begin. Python's JSON keeps a loss of NaN."""

    def __init__(self, folder: Path, number: int, measures_link: bool = False) -> None:
        self._folder = folder
        self._number = number
        self._measures_link = measures_link
        self.summary_path = self._get_path("summary")
        self.plain_path = self._get_path("plain")

    def _get_path(self, name: object) -> Path:
        return self._folder / f"loop-{self._number}-{name}.json"

    def read_plain(self) -> PlainRun:
        """Return the run of the single process."""
        return PlainRun(*json.loads(self.plain_path.read_text()))

    def read_workers(self, size: int) -> list[WorkerRun]:
        """Return the runs of the workers; [] unless all have ended this loop."""
        paths = list(map(self._get_path, range(size)))
        if not all(each.exists() for each in paths):
            return []
        return [WorkerRun(*json.loads(each.read_text())) for each in paths]

    @contextmanager
    def record_plain(self, model: nn.Module, optimizer: Any) -> Iterator[None]:
        """Record the loop of a single process, which may also end by `sys.exit`."""
        if "RANK" in os.environ:
            raise _refuse(self._folder, "a model that FSDP2 shards", "rehearse the script without `fully_shard`")
        device = next((each.device for each in model.parameters()), torch.device("cpu"))
        recorder = PlainRecorder(unwrap_optimizers(optimizer)[0], device)
        try:
            with recorder.watch():
                yield
        finally:
            self.plain_path.write_text(json.dumps(recorder.finish()))

    @contextmanager
    def record_worker(self) -> Iterator[WorkerRecorder]:
        """Enclose a worker's loop, from before its processes connect."""
        if not self.plain_path.exists() or not self.read_plain().steps:
            raise _refuse(self._folder, "a loop that makes no step in a single process", "let `python` alone train it")
        link = Link(*json.loads((self._folder / LINK).read_text()))
        recorder = WorkerRecorder(link, self.read_plain(), self._measures_link)
        with tell_auto(recorder.given):
            yield recorder
        self._get_path(os.environ["RANK"]).write_text(json.dumps(recorder.finish()))


def find_recording(settings: object) -> Recording | None:
    """Return the files of the loop that begins now; None outside a rehearsal.

    Raises:
        QuorateError: If a rehearsal can't tell the time of a loop with these settings.
    """
    if VARIABLE not in os.environ:
        return None
    folder = Path(os.environ[VARIABLE])
    if not isinstance(settings, LoopSettings):
        raise _refuse(folder, "a loop with `federation=`", "leave out that argument to rehearse a run with torchrun")
    if settings.own is not None:
        raise _refuse(folder, "workers with data of their own", "leave out `samples`, and give the script all data")
    name = settings.plan["name"]
    if name not in ("auto", "synchronous_sgd"):
        raise _refuse(folder, f"the program `{name}`", 'use "auto" or "synchronous_sgd"')
    if not settings.exchange.is_default:
        raise _refuse(folder, "a loop with its own codec, aggregator or collective", "leave out these arguments")
    return Recording(folder, next(_LOOPS), measures_link=name == "auto")


def _refuse(folder: Path, what: str, hint: str) -> QuorateError:
    """Return an error, and leave it for the command."""
    problem = f"a rehearsal can't tell the time of {what}"
    (folder / REFUSAL).write_text(json.dumps([problem, hint]))
    return QuorateError(problem, hint)
