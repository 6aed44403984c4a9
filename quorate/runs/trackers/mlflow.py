"""Sends runs to MLflow.

The runs of a sweep or comparison share the tag `quorate.group`, and are children of an active run. A run that has
finished, failed or been stopped ends as `FINISHED`, `FAILED` or `KILLED`.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping
from typing import Any

from quorate.core.version import VERSION
from quorate.runs.trackers import Status, TrackedRun, Tracker
from quorate.runs.trackers.follower import takes_open_run
from quorate.runs.trackers.names import Names

_MAX_NAME = 240  # MLflow allows 250 characters, and a number may be appended
_MAX_VALUE = 6000


class Mlflow(Tracker):
    """Logs to MLflow's tracking URI, in its active experiment or else in the experiment `quorate`.

    A run that `mlflow.start_run` has opened receives the metrics and stays open. Further runs, and those of a sweep
    or comparison, become its children.
    """

    def __init__(self) -> None:
        """Read MLflow's tracking URI, active run and experiment, and turn its telemetry off by default."""
        os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
        import mlflow

        self._uri = mlflow.get_tracking_uri()
        self._active = mlflow.active_run()  # which is local to the calling thread
        self._experiment = os.environ.get("MLFLOW_EXPERIMENT_ID")  # `mlflow.set_experiment` sets it, too
        self._experiment_name = os.environ.get("MLFLOW_EXPERIMENT_NAME") or "quorate"
        self._names = Names("MLflow", _repair_name)
        self._client: Any = None
        self._id = ""

    @property
    def _active_id(self) -> str | None:
        return None if self._active is None else str(self._active.info.run_id)

    def destination(self) -> str:
        """Return the tracking URI, followed by the id of the active run or else by the experiment."""
        return f"{self._uri} {self._active_id or self._experiment or self._experiment_name}"

    def start(self, run: TrackedRun) -> str:
        """Adopt, reopen or create an MLflow run, log the parameters that it lacks, and return its id."""
        from mlflow import MlflowClient
        from mlflow.entities import Param

        self._client = MlflowClient(self._uri)
        if not self._id:
            active = self._active_id
            if active is not None and takes_open_run(run, active, self._client.get_run(active).data.params):
                self._id = active
            else:
                self._id = self._reopen(run.previous_id) or self._create(run)
        stored = self._client.get_run(self._id).data.params  # MLflow refuses to change a parameter
        given = Names("MLflow", _repair_name).rename(run.parameters)
        parameters = [Param(key, str(value)[:_MAX_VALUE]) for key, value in given.items() if key not in stored]
        self._client.log_batch(self._id, params=parameters, synchronous=True)
        return self._id

    def _reopen(self, run_id: str | None) -> str | None:
        """Mark an earlier run as running and return its ID; None if there is none, or it was deleted."""
        from mlflow.exceptions import MlflowException

        try:
            if run_id is None or self._client.get_run(run_id).info.lifecycle_stage != "active":
                return None
        except MlflowException as error:
            if error.error_code != "RESOURCE_DOES_NOT_EXIST":
                raise
            return None
        self._client.update_run(run_id, status="RUNNING")
        return run_id

    def _create(self, run: TrackedRun) -> str:
        """Create a new MLflow run with Quorate's tags, and return its ID."""
        experiment = self._experiment if self._active is None else self._active.info.experiment_id
        if not experiment:
            found = self._client.get_experiment_by_name(self._experiment_name)
            experiment = found.experiment_id if found else self._client.create_experiment(self._experiment_name)
        tags = {
            "quorate.version": VERSION,
            "quorate.folder": str(run.folder),
            "quorate.group": run.group,
            "mlflow.parentRunId": self._active_id,
        }
        tags = {key: value for key, value in tags.items() if value is not None}
        return str(self._client.create_run(experiment, tags=tags, run_name=run.name).info.run_id)

    def log(self, metrics: Mapping[int, Mapping[str, float]]) -> None:
        from mlflow.entities import Metric

        now = int(time.time() * 1000)
        batch = [
            Metric(name, value, now, step)
            for step, values in metrics.items()
            for name, value in self._names.rename(values).items()
        ]
        self._client.log_batch(self._id, metrics=batch, synchronous=True)

    def finish(self, status: Status) -> None:
        """End the MLflow run with the given status, unless it is the user's own active run."""
        if self._id != self._active_id:
            self._client.set_terminated(self._id, status.upper())


def _repair_name(name: str) -> str:
    """Return a name of the characters that MLflow allows, which is also a normalised relative path."""
    parts = re.sub(r"[^/\w.\- :]", "_", name)[:_MAX_NAME].split("/")
    return "/".join("_" + part if part in ("", ".") or part.startswith("..") else part for part in parts)[:_MAX_NAME]
