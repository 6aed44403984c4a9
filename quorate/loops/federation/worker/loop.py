"""A script's loop as a worker of a federation."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from types import TracebackType
from typing import Any, NoReturn

from torch import nn

from quorate.core.errors import QuorateError
from quorate.loops.federation.setup import Settings
from quorate.loops.federation.worker.transport import ServerTransport
from quorate.loops.findings import Finding
from quorate.loops.loop import Loop
from quorate.loops.node.team import Team
from quorate.loops.parties.party import OwnData
from quorate.loops.privacy.guarantee import DifferentialPrivacy
from quorate.loops.script.script_objects import ScriptObjects
from quorate.loops.step.step import Step
from quorate.loops.step.watched import WatchedScript


class FederatedLoop(Loop):
    """Trains a model with the other workers of a federation; a context manager.

    Args:
        timeout: The seconds without a server after which to give up.
        run: The name of the only run that it may join.
        offload: See `WorkerGpu`.
        inner: The loop that averages the gradients of this worker's processes, if it has several whole models.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Any,
        settings: Settings,
        invitation: str | os.PathLike[str],
        team: Team,
        timeout: float,
        objects: ScriptObjects,
        offload: bool | None = None,
        audited: Any = None,
        run: str | None = None,
        own: OwnData | None = None,
        inner: Loop | None = None,
        privacy: DifferentialPrivacy | None = None,
        *,
        accept: Collection[Finding] = (),
    ) -> None:
        script = WatchedScript(model, optimizer, sends_gradients=False, length=settings.steps, accept=accept)
        self._is_audited = audited is not None
        self._team = team
        self._server = ServerTransport(
            script, settings, invitation, self._team, timeout, objects, offload, audited, run, own, privacy
        )
        self._inner = inner
        self._open(Step(script, self._server, objects.list_scalers()))
        if inner is not None:
            inner._step.outer = self._step
            inner._step.gradients.outer = self._step.gradients
            self._step.gradients.inner = inner._step.gradients

    @property
    def steps(self) -> int:
        """The global step: the number of steps that the run has done, with those that this worker has skipped."""
        return self._read_clock(self._server.processes.step)

    @property
    def is_over(self) -> bool:
        """Whether the run has ended, and the model is its last one."""
        return self._server.is_over

    @property
    def is_sharded(self) -> bool:
        """Whether FSDP2 shards the model over this worker's processes."""
        return self._team.is_sharded

    @property
    def shares(self) -> Sequence[int]:
        """How much of a batch each of this worker's processes should get, relative to the others."""
        return [1] * self._team.size if self._inner is None else self._inner.shares

    def set_batch_sizes(self, sizes: Sequence[int]) -> None:
        """Weight this worker's processes by their numbers of samples, and the worker by their sum."""
        if len(sizes) != len(self.shares) or min(sizes) < 0:
            raise QuorateError(
                f"`sizes` needs a count for each of this worker's {len(self.shares)} processes, got {sizes}",
                "loop.set_batch_sizes([len(batch)])",
            )
        self._server.samples = int(sum(sizes))
        if self._inner is not None:
            self._inner.set_batch_sizes(sizes)

    def exchange(self, is_scaled: bool = False) -> None:
        """Exchange the gradients between this worker's processes now; a single process has nothing to exchange."""
        if self._inner is not None:
            self._inner.exchange(is_scaled)

    def train(self) -> Iterator[Any]:
        """Make the steps of `audited` until the run ends, and yield what its function returns."""
        return self._server.train() if self._is_audited else super().train()

    def _adapt_to_framework(self) -> bool:
        self._server.leaving.interrupts = False
        return self._server.has_new_seeds

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Load the server's last model within this context; all processes of this worker must enter it."""
        if self._has_ended or self.is_over or self._script.shown.is_active:
            yield
            return
        with self._script.uses.show_common(self._script.has_own_model()), self._server.common.show_on_all():
            yield

    def checkpoint(self) -> AbstractContextManager[None]:
        """Return `averaged`, since the server keeps the state of the run."""
        return self.averaged()

    def _save_on_any(self, with_state: bool = True) -> AbstractContextManager[None]:
        """Return `common` on the first process, which writes the model, or on all that have a shard of it."""
        return self.common() if self._team.is_first or self.is_sharded else nullcontext()

    def begin_batch(self) -> None:
        """See `DistributedLoop.begin_batch`."""
        if self._inner is not None:
            self._inner.begin_batch()

    def synchronize(self) -> None:
        """Raise a `QuorateError`."""
        self._refuse("synchronize")

    def average_copy(self, model: Any) -> None:
        """Raise a `QuorateError`."""
        self._refuse("average_copy")

    def state_dict(self) -> dict[str, Any]:
        """Raise a `QuorateError`."""
        self._refuse("state_dict")

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Raise a `QuorateError`."""
        self._refuse("load_state_dict")

    def _refuse(self, name: str) -> NoReturn:
        raise QuorateError(
            "the workers of a federation don't wait for each other, and its server keeps the state of the run",
            f"leave out `loop.{name}()`; `with loop.averaged():` loads the server's last model",
        )

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        """Unless an error occurred, finish the run; then disconnect."""
        self._server.leaving.begin_exit(error)
        has_ended = self._server.leaving.has_ended_loop(kind)
        super().__exit__(None if has_ended else kind, error, trace)
        return has_ended
