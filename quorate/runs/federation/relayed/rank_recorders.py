"""Recorders for a program whose ranks belong to different organisations.

Each client keeps its state on its own disk. The server records the steps of all ranks, and the state of its own rank;
rank 0 evaluates the model and reports the metrics.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from torch import Tensor

from quorate.core import checkpoint
from quorate.core.checkpoint import Checkpoint
from quorate.core.errors import RunError
from quorate.core.node import Node
from quorate.core.state_names import new_worker_state
from quorate.core.trees import Tree, branch, map_tree
from quorate.engines import NullRecorder
from quorate.engines.grpc.relay.client import Participation
from quorate.engines.grpc.relay.protocol import Checkpoints, Commit
from quorate.engines.grpc.relay.shared_state import _receive_state, _send_state
from quorate.engines.processes.coroutines import drive
from quorate.engines.trace import Trace
from quorate.runs.open_run import OpenRun
from quorate.runs.recorder import RunRecorder, committed_parameters, is_due, restore_rank_state
from quorate.training.training import Training

_MOST_STEPS = 64  # that a client names


class ClientRecorder(NullRecorder):
    """Stores a client's checkpoints, and reports its steps to the server.

    Args:
        folder: the folder of the client's state in this run.
        trace: the trace of the client's computation.
    """

    def __init__(self, folder: Path, training: Training, trace: Trace, participation: Participation) -> None:
        self._checkpoints, self._training, self._trace = folder / "checkpoints", training, trace
        self._participation, self._start = participation, participation.start
        self._stateless, self.steps = False, 0
        self._node: Node | None = None  # set if this client can replace a lost one
        self.not_measured: dict[str, str] = {}
        """The metrics that the last evaluation could not compute, each with the reason."""

    def restore(self, rank: int, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Report this client's checkpoints to the server, and restore the state of the step that all ranks agree on."""
        self._stateless = not own and (rank != 0 or not shared)  # rank 0 sends what all ranks share
        steps = None if self._stateless else tuple(checkpoint.steps(self._checkpoints, 1)[-_MOST_STEPS:])
        self._participation.report(Checkpoints(steps=steps))
        step = self.steps = self._participation.restored.result()
        _delete_later_checkpoints(self._checkpoints, step)
        if self._stateless or not step:
            return step, shared, own
        saved = self._load_checkpoint(rank, step)
        saved = saved if rank == 0 else replace(saved, shared=shared)
        return restore_rank_state(saved, rank, shared, own, self._training.layout)

    def _load_checkpoint(self, rank: int, step: int) -> Checkpoint:
        """Read this client's checkpoint. One that has none gets another's, without optimizer state and residuals."""
        if self._node is None or not self._participation._recovery.done():
            return checkpoint.read(self._checkpoints, step, 1)
        recovery = self._participation._recovery.result()
        if rank in recovery.lost:
            state = drive(_receive_state(self._node, recovery.source))
            return Checkpoint(step, branch(state, "shared"), {rank: branch(state, "own")}, [{}])
        saved = checkpoint.read(self._checkpoints, step, 1)
        if rank == recovery.source:
            own = {**new_worker_state(saved.own.get(rank, {})), "optimizer": {}}
            state = {"shared": saved.shared if 0 in recovery.lost else {}, "own": own}
            drive(_send_state(self._node, map_tree(Tensor.clone, state), recovery.lost))
        return saved

    def should_checkpoint(self, step: int) -> bool:
        return is_due(self._start.checkpoint, step)

    def evaluates(self, step: int) -> bool:
        """Return whether an evaluation is due at this step."""
        return is_due(self._start.evaluate, step)

    def commit(
        self,
        rank: int,
        step: int,
        now: float,
        loss: float,
        shared: Tree,
        own: Tree,
        metrics: Mapping[str, float] | None = None,
    ) -> None:
        """Report a finished step to the server, after evaluating (rank 0 only) and checkpointing if due."""
        self.steps, measures = step, dict[str, float]()
        if rank == 0 and self.evaluates(step):
            parameters = committed_parameters(shared, own)
            if parameters is None:
                raise RunError(f"rank 0 committed no parameters to evaluate in step {step}")
            measures = self.measure(parameters)
        if self.should_checkpoint(step) and not self._stateless:
            keeps_shared = rank == 0 or self._node is not None
            checkpoint.write(self._checkpoints, step, 0, 1, shared if keeps_shared else {}, {rank: own}, {})
        computing = self._trace.computing_seconds[rank]
        header = Commit(step=step, loss=loss, computing=computing, metrics=dict(metrics or {}), measures=measures)
        self._participation.report(header)

    def measure(self, parameters: Tensor) -> dict[str, float]:
        """Evaluate parameters (d,) on this client's test data, and return the metrics."""
        measures, self.not_measured = self._training.measure(parameters)
        return measures


class ServerRecorder:
    """Records the steps of all ranks in the server's run folder; of the run's task, only the layout is used."""

    def __init__(self, open_run: OpenRun, trace: Trace) -> None:
        self._open, self._trace = open_run, trace
        self._folder, self._size, self._settings = open_run.where, open_run.size, open_run.recipe.record
        self._measures: dict[int, Mapping[str, float]] = {}
        self._resumed: Checkpoint | None = None
        self.run: RunRecorder | None = None
        """None until all ranks have agreed on the step after which they continue."""

    @property
    def saved(self) -> Sequence[int]:
        """The steps for which the server has a checkpoint."""
        return checkpoint.steps(self._folder / "checkpoints", 1)

    def resume(self, step: int) -> None:
        """Start recording after `step`: load its checkpoint, and delete later checkpoints."""
        checkpoints = self._folder / "checkpoints"
        _delete_later_checkpoints(checkpoints, step)
        self._resumed = checkpoint.read(checkpoints, step, 1) if step else None
        ranks, reported = range(self._size), lambda step: dict(self._measures.pop(step, {}))
        self.run = self._open.recorder(ranks, self._size, self._trace, self._resumed, reported=reported)

    def restore(self, rank: int, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return the step and the shared and own state from which a rank starts; step 0 unless resumed."""
        if self._resumed is None:
            return 0, shared, own
        return restore_rank_state(replace(self._resumed, shared=shared), rank, shared, own, self._open.training.layout)

    def should_checkpoint(self, step: int) -> bool:
        return is_due(self._settings.checkpoint, step)

    def evaluates(self, step: int) -> bool:
        """Return whether an evaluation is due at this step."""
        return is_due(self._settings.evaluate, step)

    def measured(self, step: int, measures: Mapping[str, float]) -> None:
        """Store the metrics that rank 0 reports for a step, before it commits that step."""
        self._measures[step] = measures

    def commit(
        self,
        rank: int,
        step: int,
        now: float,
        loss: float,
        shared: Tree,
        own: Tree,
        metrics: Mapping[str, float] | None = None,
    ) -> None:
        """Forward a finished step to the run's recorder, with a copy of `own` only if a checkpoint is due."""
        assert self.run is not None
        # A copy, as it is written when all ranks have done the step.
        kept = map_tree(Tensor.clone, own) if self.should_checkpoint(step) else {}
        self.run.commit(rank, step, now, loss, {}, kept, metrics)

    def leave(self, rank: int, now: float) -> None:
        """Tell the run's recorder that a rank has left the run."""
        assert self.run is not None
        self.run.leave(rank, now)

    def close(self) -> None:
        """Close the files."""
        if self.run is not None:
            self.run.close()


class NoRecorder(NullRecorder):
    """A recorder that does nothing, for a server that only tells clients that the run has finished."""

    saved: Sequence[int] = ()

    def resume(self, step: int) -> None:
        """Ignore the step after which the ranks continue."""

    def measured(self, step: int, measures: object) -> None:
        """Ignore the evaluation metrics of a step."""


def _delete_later_checkpoints(checkpoints: Path, step: int) -> None:
    """Delete the checkpoints after `step`, which may be inconsistent with those of other ranks."""
    for later in checkpoint.steps(checkpoints, 1):
        if later > step:
            checkpoint.checkpoint_path(checkpoints, later, 0, 1).unlink()
