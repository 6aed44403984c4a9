"""A script's loop as a worker of a federation: hooks on its optimizer, and the processes of one worker."""

from __future__ import annotations

import secrets
import warnings
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

import torch
from torch import nn

from quorate.core.errors import QuorateError, QuorateWarning
from quorate.core.log import print_event
from quorate.core.prng import Rand
from quorate.engines.own_loop._hooks import LoadHook
from quorate.engines.own_loop.replicas import compute_checksum
from quorate.engines.own_loop.same_batches import FirstBatch
from quorate.engines.own_loop.training_loop import DistributedLoop
from quorate.engines.own_loop.wrappers import unwrap_model, unwrap_optimizers
from quorate.network.identity.credentials import ClientIdentity
from quorate.runs.own_loop._federation import draws
from quorate.runs.own_loop._federation.link import Link
from quorate.runs.own_loop._federation.messages import Instruction, Introduction, compute_crc
from quorate.runs.own_loop._federation.model_parts import ModelParts
from quorate.runs.own_loop._federation.schedules import Schedules
from quorate.runs.own_loop._federation.setup import Settings
from quorate.runs.own_loop._federation.worker import Worker


class _RunEnded(BaseException):
    """Leaves a loop that has more steps than the run; the `with` catches it, and `except Exception` does not."""


class FederatedLoop:
    """Trains a model with the other workers of a federation; a context manager.

    Args:
        group: The loop that keeps this worker's processes equal, if it has several. The first one talks to the server.
        timeout: The seconds without a server after which to give up.
    """

    _instruction: Instruction

    def __init__(
        self,
        model: nn.Module,
        optimizer: Any,
        settings: Settings,
        invitation: Path,
        group: DistributedLoop | None,
        timeout: float,
    ) -> None:
        self._model = unwrap_model(model)
        self._optimizers = unwrap_optimizers(optimizer)
        self._settings = settings
        self._group = group
        self._parts = ModelParts(self._model, self._optimizers, settings)
        self._worker: Worker | None = None
        self._schedules: Schedules | None = None
        self._step = 0
        self._made = 0
        self._nonce = -1
        self._batch = 0
        self._before_load: int | None = None
        self._warned: set[str] = set()
        self._script_reads_steps = False
        self._shows_average = False
        self._has_left = False
        self._interrupts = True
        self._known_pace: dict[str, float] = {}
        identity = ClientIdentity.load(invitation)
        with ExitStack() as stack:
            self._join(identity, timeout, stack)
            self._add_hooks(stack)
            self._cleanup = stack.pop_all()

    @property
    def steps(self) -> int:
        """The global step: the number of steps that the run has done, with those that this worker has skipped."""
        self._script_reads_steps = True
        return self._step

    @property
    def is_over(self) -> bool:
        """Whether the run has ended, and the model is its last one."""
        return self._instruction.is_last

    def adapt_to_framework(self, schedules_each_step: bool = False) -> bool:
        """Leave it to a framework to end its loop when `is_over`; return whether the samplers have got new seeds."""
        self._interrupts = False
        if schedules_each_step:
            self._known_pace = {"rate 0": 1.0}
        return self._has_new_seeds

    def _join(self, identity: ClientIdentity, timeout: float, stack: ExitStack) -> None:
        """Get the run's model and step, and other random numbers than the other workers."""
        if self._group is not None and len(set(self._group._model.everyone.gather_json(identity.name))) > 1:
            raise QuorateError(
                "the processes of one process group are one worker, but have different invitations",
                "start each worker by itself, with `python` or `torchrun --standalone`",
            )
        if self._group is None or self._group._node.rank == 0:
            model = self._parts.read()
            introduction = Introduction(
                process=secrets.randbits(52),
                checksum=compute_crc(model),
                generator=draws.describe_generator(),
                samplers=draws.describe_samplers(),
            )
            link = Link(identity, self._parts.setup, model, introduction, timeout, print_event)
            stack.callback(link.close)
            self._worker = Worker(self._parts, link, self._describe)
        self._follow_worker()
        rand = Rand(self._settings.seed).fold("worker", identity.number, self._step)
        self._has_new_seeds = self._instruction.same_generator or self._instruction.same_samplers
        if self._instruction.same_generator:
            draws.reseed_generators(rand)
        if self._instruction.same_samplers:
            draws.reseed_samplers(rand)
        if self._worker is not None:
            note = f"step {self._step}: `{identity.name}` has the run's model"
            note += f"; period {self._settings.period}, codec {self._settings.codec}"
            if self._has_new_seeds:
                note += "; it has new seeds, since another process has used the script's"
            print_event(note)
        if self.is_over:
            self._warn(
                "the server's run has ended already, so this worker trains nothing, and gets its last model; for a new"
                " run, start the server with another --out, and use one `with` for all epochs"
            )

    def _add_hooks(self, stack: ExitStack) -> None:
        optimizer = self._optimizers[0]
        stack.enter_context(optimizer.register_step_pre_hook(torch.compiler.disable(self._before_step)))
        stack.enter_context(optimizer.register_step_post_hook(torch.compiler.disable(self._after_step)))
        self._first_batch = FirstBatch(self._model, lambda wrapper: None)
        stack.callback(self._first_batch.close)
        hook = LoadHook(self._note_load)
        for module in self._model.modules():
            stack.enter_context(nn.Module._register_load_state_dict_pre_hook(module, hook, with_module=True))

    def _describe(self) -> Mapping[str, float]:
        pace = {} if self._schedules is None else self._schedules.pace
        return {"batch": self._batch, **pace}

    def _follow_worker(self) -> None:
        """Give all processes the step of the first one, and its model if that has merged another."""
        nonce = self._nonce
        if self._worker is not None:
            self._step = self._worker.step
            self._instruction = self._worker.offer.instruction
            nonce = self._instruction.nonce
        if self._group is not None:
            everyone = self._group._model.everyone
            self._step, nonce = everyone.gather_numbers([self._step, nonce])[0]
            if nonce != self._nonce:
                numbers = None if self._worker is None else self._instruction.to_numbers()
                self._instruction = Instruction.model_validate(everyone.gather_json(numbers)[0])
                self._broadcast_model()
        self._nonce = nonce
        if self._instruction.same_batch:
            self._warn(
                "another process has begun with the same batch, so they may duplicate each other's work; shuffle by a"
                " sampler that exists before the `with`, or by the global generators within it"
            )

    def _broadcast_model(self) -> None:
        if self._group is not None:
            self._group._model.everyone.broadcast(self._parts.list_tensors())
            for loop in self._group._loops:
                loop.copy_from_model(statistics=True)

    def _load_servers_model(self) -> None:
        if self._worker is not None:
            self._parts.write(self._worker.offer.model)
        self._broadcast_model()

    def _before_step(self, *_: Any) -> None:
        if self.is_over:
            if self._interrupts:
                raise _RunEnded
            return
        if self._shows_average:
            raise QuorateError("a step within `loop.averaged()` would be undone", "train outside this context")
        self._require_no_load()
        if self._schedules is None:
            self._schedules = Schedules(self._optimizers, self._step == 0, self._warn)
        skipped = self._step - self._made
        self._schedules.catch_up(self._made, skipped, (self._instruction.model_extra or {}) | self._known_pace)
        if skipped and not self._script_reads_steps:
            self._schedules.warn_if_set_by_hand()
            if self._settings.steps is None:
                self._warn(
                    "this worker has skipped steps, but the length of the run is unknown: it ends when a worker's own"
                    " loop does, which may be after the end of a learning rate schedule; give `steps` to all workers"
                )
        if skipped and self._interrupts and self._schedules.are_exhausted():
            raise _RunEnded

    def _after_step(self, *_: Any) -> None:
        if self.is_over:
            self._load_servers_model()
            return
        if not self._made:
            self._batch = self._first_batch._compute_checksum(self._model.parameters()) % (1 << 52)
        self._made += 1
        if self._worker is not None:
            self._worker.finish_step()
        self._follow_worker()

    def _note_load(self, *_: Any) -> None:
        if self._before_load is None and not self.is_over and not self._shows_average:
            self._before_load = compute_checksum(self._model.parameters())

    def _require_no_load(self) -> None:
        """Refuse loaded weights, unless the script has put its own back, as after a validation."""
        before, self._before_load = self._before_load, None
        if before is not None and before != compute_checksum(self._model.parameters()):
            raise QuorateError(
                f"weights were loaded after step {self._step}, which the other workers would take for progress",
                "load initial weights before the `with`; to continue a run, load nothing: its server has the model",
            )

    def _warn(self, text: str) -> None:
        if text not in self._warned and self._worker is not None:
            self._warned.add(text)
            warnings.warn(text, QuorateWarning, stacklevel=2)

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Load the server's last model within this context; all processes of this worker must enter it."""
        if self.is_over or self._has_left or self._shows_average:
            yield
            return
        own = self._parts.read()
        self._load_servers_model()
        self._shows_average = True
        try:
            yield
        finally:
            self._shows_average = False
            self._parts.write(own)
        self._broadcast_model()

    checkpoint = averaged

    def begin_batch(self) -> None:
        """See `DistributedLoop.begin_batch`."""
        if self._group is not None:
            self._group.begin_batch()

    def _refuse(self, *_: Any) -> NoReturn:
        raise QuorateError(
            "the workers of a federation don't wait for each other, and its server keeps the state of the run",
            "leave out this call; `with loop.averaged():` loads the server's last model",
        )

    synchronize = average_copy = state_dict = load_state_dict = _refuse

    def _finish(self) -> None:
        """Send the last steps, and load the last model."""
        self._has_left = True
        self._require_no_load()
        if self._worker is not None:
            self._worker.finish()
        self._follow_worker()
        if not self.is_over:
            self._warn(
                f"this worker has left at step {self._step} of {self._settings.steps}, with the model of that step;"
                " the run continues without it"
            )
        if self._parts.compute_frozen_checksum() != self._parts.setup.frozen:
            self._warn("parameters that no optimizer of the loop trains have changed; each worker keeps its own")

    def __enter__(self) -> FederatedLoop:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        """Unless an error occurred, finish the run; then disconnect."""
        with self._cleanup:
            if kind in (None, _RunEnded):
                self._finish()
            if kind is _RunEnded:
                self._load_servers_model()  # the last forward pass has changed the running statistics
                print_event(f"the run has ended after step {self._step}; the script continues after the `with`")
        return kind is _RunEnded
