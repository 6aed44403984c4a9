"""Lets an optimizer that keeps its own copy of the weights train in a federation.

Its next step would undo each merge, so the workers share their gradients instead. Only equal steps from equal weights
then keep their models equal, and nothing can bring back a worker that has missed one.
"""

from __future__ import annotations

from quorate.core.errors import QuorateError
from quorate.core.warning_kinds import Expense
from quorate.loops.federation.setup import Settings
from quorate.loops.federation.worker.connection import Connection
from quorate.loops.script.checksums import compute_checksums
from quorate.loops.step.watched import WatchedScript

_IN_PLACE = "use an optimizer that updates the weights in place, such as AdamW with `torch.autocast`"
_NEW_RUN = (
    "the run goes on without this worker. Start all workers together, with their number as `workers`. A new run may"
    " begin from the server's `parameters.safetensors`, if they load that before they make their optimizer; its state"
    f" and the schedule then begin anew. Or {_IN_PLACE}"
)


class UndoneMerges:
    """Has no effect with other optimizers."""

    def __init__(self, script: WatchedScript, settings: Settings) -> None:
        self._model = script.model
        self._problem = script.describe_undone_merges()
        self._given = settings
        self.settings = settings
        """Those with which the worker joins."""
        if not self._problem:
            return
        if obstacle := settings.describe_obstacle_to_sharing():
            raise QuorateError(f"{self._problem}, and {obstacle}", _IN_PLACE)
        self.settings = settings.share_always()
        self._checksums = compute_checksums(list(self._model.parameters()))

    def begin(self, run: Connection) -> None:
        """Refuse a run whose first model is not the one that the optimizer may have copied."""
        if not self._problem or run.is_over:
            return
        self.require_all_steps(run)
        if compute_checksums(list(self._model.parameters())) != self._checksums:
            raise QuorateError(
                f"{self._problem}, and the run begins with other weights than this worker's",
                f"build the model with the same seed on all workers, or {_IN_PLACE}",
            )
        if not self._given.may_share:
            run.warn(
                Expense(
                    f"{self._problem}. In place of `{self._given.program}`, the workers therefore average their"
                    f" gradients in every step, which sends more; to avoid that, {_IN_PLACE}"
                )
            )

    def require_all_steps(self, run: Connection) -> None:
        """Raise if the run has made a step without this worker, or has gone back to an earlier model."""
        if self._problem and not run.is_over and (run.step != run.made or run.reloads):
            raise QuorateError(
                f"{self._problem}. This worker has made {run.made} steps, so it can't follow the run from its model"
                f" of step {run.step}",
                _NEW_RUN,
            )
