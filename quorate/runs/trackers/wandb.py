"""Sends runs to Weights & Biases.

The runs of a sweep or comparison share a group. A run that has finished, failed or been stopped ends with the exit
code 0, 1 or 255.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping
from typing import Any

from quorate.runs.trackers import Status, TrackedRun, Tracker
from quorate.runs.trackers.follower import takes_open_run
from quorate.runs.trackers.names import Names

_EXIT_CODES = {"finished": 0, "failed": 1, "killed": 255}  # W&B itself reports 255 after Ctrl-C
_UPLOAD_SECONDS = 25.0  # without a limit, W&B keeps the process from ending while its server is down
_DESTINATION = ("WANDB_BASE_URL", "WANDB_ENTITY", "WANDB_PROJECT", "WANDB_MODE", "WANDB_DIR")
_ONLY_METRICS = {
    "console": "off",
    "disable_git": True,
    "save_code": False,
    "x_disable_meta": True,
    "x_disable_stats": True,
    "x_disable_machine_info": True,
    "x_save_requirements": False,
}
"""Settings without which W&B also uploads the command line, the terminal's output, and a description of the machine."""


class Wandb(Tracker):
    """Logs to the project that W&B's settings name, or else to the project `quorate`.

    A run that `wandb.init` has opened receives the metrics and stays open. The runs of a sweep or comparison form a
    group in its project. Metrics are plotted against `step`, because W&B's own step counter can't go back.
    """

    def __init__(self) -> None:
        """Remember the active W&B run, if any, and turn W&B's error reporting off by default."""
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
        import wandb

        self._active: Any = wandb.run
        self._run: Any = None
        self._names = Names("W&B", _repair_name)
        self._defined: set[str] = set()

    def destination(self) -> str:
        """Return the id of the active W&B run, or else the environment settings that say where runs are sent."""
        if self._active is not None:
            return str(self._active.id)
        return " ".join(os.environ.get(name, "") for name in _DESTINATION)

    def start(self, run: TrackedRun) -> str:
        """Adopt, resume or create a W&B run with the run's parameters, and return its id."""
        import wandb

        if self._active is not None and takes_open_run(run, str(self._active.id), self._active.config.keys()):
            self._run = self._active
            self._run.config.setdefaults(dict(run.parameters))
            return str(self._run.id)
        place = wandb.setup().settings if self._active is None else self._active
        self._run = wandb.init(
            entity=place.entity or None,
            project=place.project or "quorate",
            id=run.previous_id or secrets.token_hex(8),
            resume=None if run.previous_id is None else "allow",
            name=run.name,
            group=run.group,
            config=dict(run.parameters),
            allow_val_change=True,
            reinit="create_new",
            mode="offline" if self._active is not None and self._active.offline else None,
            settings=wandb.Settings(quiet=True, finish_timeout=_UPLOAD_SECONDS, **_ONLY_METRICS),
        )
        return str(self._run.id)

    def log(self, metrics: Mapping[int, Mapping[str, float]]) -> None:
        for step, values in metrics.items():
            renamed = self._names.rename(values)
            for name in sorted(renamed.keys() - self._defined):
                self._run.define_metric(name, step_metric="step")
                self._defined.add(name)
            self._run.log({"step": step, **renamed})

    def finish(self, status: Status) -> None:
        """End the W&B run with the status's exit code, unless it is the user's own active run."""
        if self._run is not self._active:
            self._run.finish(exit_code=_EXIT_CODES[status])


def _repair_name(name: str) -> str:
    """Return a name that is neither a pattern nor one of W&B's own, such as `_step`."""
    name = name.replace("*", "_")
    return f"metric{name}" if not name or name.startswith("_") else name
