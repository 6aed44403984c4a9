"""How the first process of a worker leaves: it hands in its steps and logs, or saves a model that no server has."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import suppress
from math import inf
from pathlib import Path

from quorate.core.errors import QuorateError, RunError
from quorate.core.tensor_files import write_tensors
from quorate.core.warning_kinds import Expense, WarningText
from quorate.loops.federation.masks.means import LAST_VALUES_SECONDS
from quorate.loops.federation.member.link import GrpcLink
from quorate.loops.federation.setup import Setup
from quorate.loops.federation.worker.preemption import ROUNDS_END, SENDING_ENDS, Preempted, Preemption
from quorate.loops.federation.worker.reports import Reports
from quorate.programs.rounds.messages import PARAMETERS
from quorate.programs.rounds.replica import ShardedVector
from quorate.programs.rounds.worker import PacedWorker

_FAREWELL = 10.0  # seconds for the server's answer
_LEAST_WAIT = 2.0  # seconds for a round, and for that answer, if the script has used up the time after SIGTERM
_NOT_SAVED = "This worker can't save the run's model, since its other processes may have left with their shards"


class Departure:
    """The end of a worker's connection; `close` must be called however its loop ends."""

    def __init__(
        self,
        worker: PacedWorker,
        link: GrpcLink,
        setup: Setup,
        reports: Reports,
        preemption: Preemption,
        warn: Callable[[WarningText], None],
    ) -> None:
        self._worker = worker
        self._link = link
        self._setup = setup
        self._reports = reports
        self._preemption = preemption
        self._warn = warn
        self._began = inf  # to hand in the steps
        self._is_saved = False
        worker.averager.stays = True
        link.interrupt = self._limit_wait

    async def hand_in(self) -> None:
        """Send the steps that the server lacks, after SIGTERM. It keeps those that no round takes in time."""
        self._began = self._link.now()
        self._link.log(f"step {self._worker.step}: after SIGTERM, this worker hands in its steps, and leaves")
        with suppress(Preempted):
            await self._worker.leave()

    def _limit_wait(self) -> None:
        seconds = self._preemption.seconds
        if seconds is None:
            return
        if not self._worker.averager.training:
            raise Preempted
        must_end = self._preemption.is_fatal or not self._link.is_connected
        if self._began < inf:
            must_end = self._link.now() > self._began + _LEAST_WAIT
        if must_end and seconds > ROUNDS_END:
            raise Preempted

    def add_rescue(self, error: RunError) -> RunError:
        """Save the model after an error that has ended the connection, and return an error that names the file."""
        note = self._save_model()
        return RunError(error.problem, ". ".join(filter(None, [error.hint, note]))) if note else error

    def close(self) -> None:
        """Say farewell; without an answer, the server may be lost, and this copy of the model the only one."""
        averager = self._worker.averager
        if not averager.training or self._is_saved:
            return
        report = None
        with suppress(RuntimeError):  # a logged tensor is on a GPU that has failed, which the script is raising
            report = self._reports.take(has_ended=True)
        with suppress(QuorateError):  # masks are refused, which the script is raising, too
            averager.say_farewell(report)
        if self._link.wait_for_release(self._find_patience()):
            return
        if not averager.is_over:
            note = _NOT_SAVED if self._get_sharded() is not None else self._save_model()
            self._link.log(f"the server has not confirmed this worker's last steps. {note}")
        elif report is not None and report.values:
            names = ", ".join(f"`{each}`" for each in report.values)
            self._warn(Expense(f"the server is gone, so it may not show the last {names}"))

    def _find_patience(self) -> float:
        seconds = self._preemption.seconds
        if seconds is not None:
            return max(_LEAST_WAIT, SENDING_ENDS - seconds)
        if self._setup.settings.secure_aggregation and self._worker.is_over:
            return _FAREWELL + LAST_VALUES_SECONDS
        return _FAREWELL

    def _get_sharded(self) -> ShardedVector | None:
        parameters = self._worker.averager.common.get(PARAMETERS)
        return parameters if isinstance(parameters, ShardedVector) else None

    def _save_model(self) -> str:
        """Write the last common model if any round has trained it, and return a sentence about that."""
        averager = self._worker.averager
        if not averager.training or not averager.state.version:
            return ""
        self._is_saved = True
        name = f"quorate-{averager.training:x}-step-{averager.state.step}.safetensors"
        model = dict(averager.common)
        if (sharded := self._get_sharded()) is not None:
            try:
                model[PARAMETERS] = sharded.copy_whole()
            except RunError as failure:  # the disk is full, or a process is lost
                return f"This worker could not save the run's model: {failure.problem}"
        tensors = self._setup.make_state_dict(model)
        for find_folder in (Path.cwd, tempfile.mkdtemp):  # a container's working directory may be read-only
            try:
                path = Path(find_folder(), name)
                write_tensors(path, tensors)
            except OSError as error:
                why = error.strerror
            else:
                return f"If the run's folder is lost, begin a new run from the weights in {path}"
        return f"This worker could not save the run's model: {why}"
