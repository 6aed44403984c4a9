"""A worker's side of audits: it keeps each period replayable, and opens the drawn ones."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import torch
from safetensors.torch import save
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.keys import KEY_BYTES, Signer, seal
from quorate.core.messages import Message
from quorate.core.prng import StepContext
from quorate.loops.federation.audits.periods import (
    CLAIM,
    LABEL,
    OPENING,
    Claim,
    Named,
    Trainee,
    commit,
    describe_case,
)
from quorate.loops.federation.questions import Tensors, read_bytes, write_bytes
from quorate.loops.federation.setup import Settings
from quorate.programs.local_steps.fragments import Fragment
from quorate.programs.rounds.coding import Change, PendingMessages
from quorate.programs.rounds.messages import (
    Packet,
    State,
    Update,
)
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.packer import Packer
from quorate.programs.rounds.replica import OwnModel, Replica
from quorate.proofs.state import digest_of_state


class _Period(NamedTuple):
    """The model and the optimizer's state at the beginning of a period, and its steps so far."""

    model: Named
    state: Named
    commitment: str
    steps: list[int]


class _PeriodReplica(Replica):
    """Lets rounds change only the common model, which the next period loads."""

    def __init__(self, trainee: Trainee, common: Tensor, drop_period: Callable[[], None]) -> None:
        super().__init__(trainee.parts, common)
        self._trainee = trainee
        self._drop_period = drop_period

    def use_gpu(self, offload: bool) -> None:
        pass  # the auditor encodes on its host, too

    def count_copies(self) -> int:
        return 0

    def encode(self, fragment: Fragment, context: StepContext) -> Change:
        return self._trainee.encode(fragment, context)

    def merge(self, answer: Change | None, own: Change | None, is_late: bool) -> None:
        for bucket, message, context in () if answer is None else answer.iterate():
            bucket.add(self.common[bucket.place], [(message, -1.0, context)])

    def merge_extras(self, extras: dict[str, Tensor]) -> None:
        pass

    def replace_common(self, values: Tensor) -> None:
        self.common.copy_(values)

    def take_back(self, own: Change, is_late: bool) -> None:
        self._drop_period()

    def forget_changes(self) -> None:
        self._drop_period()


class AuditedPacker(Packer):
    """Adds a claim to each change of another packer."""

    def __init__(self, inner: Packer, trainee: Trainee, worker: int, signer: Signer, settings: Settings) -> None:
        self._inner = inner
        self._trainee = trainee
        self._worker = worker
        self._signer = signer
        self._settings = settings
        self._salt = os.urandom(KEY_BYTES)
        self._opening: tuple[int, Named] | None = None  # of the last change, after its sequence number
        self._drop_period()

    def _drop_period(self) -> None:
        """Continue with a new optimizer, since no audit can reach the steps that have made its state."""
        self._period: _Period | None = None
        self._next = (self._trainee.new_state, "")

    def take_step(self, step: int, common: Mapping[str, Tensor], on_load: Callable[[], None]) -> Any:
        """Make a step of the run; a new period begins with the common model."""
        if self._period is None:
            self._period = _Period({name: each.clone() for name, each in common.items()}, *self._next, [])
            self._trainee.begin(self._period.model, self._period.state)
            on_load()
        self._period.steps.append(step)
        return self._trainee.take_step(step, self._worker, self._settings.seed)

    def make_replica(self, method: Method, model: OwnModel, common: Tensor) -> Replica:
        """Return one that leaves the model alone during a period."""
        self._inner.make_replica(method, model, common)
        return _PeriodReplica(self._trainee, common, self._drop_period)

    def choose_buckets(self, fragment: int, usual: Fragment, update: Update) -> Fragment | None:
        """Send nothing without a step."""
        return None if self._period is None else self._inner.choose_buckets(fragment, usual, update)

    def pack(
        self, fragment: int, change: Change, extras: Mapping[str, Tensor], update: Update
    ) -> dict[str, Message] | None:
        """End the period, and keep what opens it."""
        period = self._period
        upload = self._inner.pack(fragment, change, extras, update)
        if upload is None or period is None:
            return None
        state = self._trainee.read_optimizer()
        claim = Claim(
            model=digest_of_state(period.model).hex(),
            steps=tuple(period.steps),
            before=period.commitment,
            after=commit(state, self._salt),
            threads=torch.get_num_threads(),
        )
        upload[CLAIM] = write_bytes(claim.model_dump_json().encode())
        signature = self._signer.sign(describe_case(self._worker, self._settings, update, upload))
        opening = {"secrets": write_bytes(signature + self._salt + self._inner.opening)[0]}
        for prefix, tensors in (("model", period.model), ("before", period.state), ("after", state)):
            opening |= {f"{prefix}/{name}": each for name, each in tensors.items()}
        self._opening = (update.sequence, opening)
        self._period = None
        self._next = (state, claim.after)
        return upload

    def open(self, request: Tensors) -> Tensors:
        """Return the opening of the last change, which only the auditor can read; any thread may call this."""
        assert self._settings.auditor is not None
        last = self._opening
        if last is None or read_bytes(request, "sequence") != str(last[0]).encode():
            raise QuorateError("this process has not sent that change")._declare_public()
        return {OPENING: write_bytes(seal(save(last[1]), bytes.fromhex(self._settings.auditor.key), LABEL))}

    def complete(self, update: Update, tensors: PendingMessages) -> Packet:
        """Pass it on."""
        return self._inner.complete(update, tensors)

    def read_notices(self, state: State, tensors: Mapping[str, Message]) -> Collection[int]:
        """Pass them on."""
        return self._inner.read_notices(state, tensors)

    def note_merge(self, fragment: int, own: Change, update: Update) -> None:
        """Pass it on."""
        self._inner.note_merge(fragment, own, update)

    def require_public_model(self) -> None:
        """Pass it on."""
        self._inner.require_public_model()
