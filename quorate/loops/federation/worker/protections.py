"""What a worker does for secure aggregation, audits and Opacus, by its own settings alone."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import QuorateError, RunError
from quorate.core.log import print_event
from quorate.core.warning_kinds import WarningText
from quorate.loops.federation.audits.packer import AuditedPacker
from quorate.loops.federation.audits.periods import OPENING, Trainee
from quorate.loops.federation.masks.holder import Holder
from quorate.loops.federation.masks.packer import MaskingPacker
from quorate.loops.federation.member.home import load_signer
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.federation.member.ledgers import OwnLedger, require_unlimited
from quorate.loops.federation.member.model_parts import ModelParts
from quorate.loops.federation.questions import Tensors
from quorate.loops.federation.trust_settings import OR_UNMASKED, describe_protections
from quorate.loops.federation.worker import opacus
from quorate.loops.federation.worker.opacus_ledger import OpacusLedger, find_accountant
from quorate.loops.federation.worker.paid_model import PAID_MODEL, PaidModel
from quorate.loops.parties.binned import MOST_WORDS
from quorate.loops.parties.tallies import count_words
from quorate.loops.script.wrappers import _count_optimizer_steps, unwrap_model
from quorate.loops.step.watched import WatchedScript
from quorate.privacy.public_errors import describe_publicly
from quorate.privacy.secure_aggregation import Refused
from quorate.programs.rounds.messages import (
    MOST_VALUES,
    Hello,
    Packet,
    Question,
    Reply,
    Schedule,
    Welcome,
)
from quorate.programs.rounds.packer import Packer
from quorate.proofs.loop import Loop

_MOST_TALLY_BYTES = 4 * (count_words(MOST_VALUES) + MOST_WORDS)  # a validation may be larger than a small model
_MOST_AUDITED_BYTES = 1 << 28  # an opening has up to seven times as many, and is encrypted in one piece


def _make_trainee(audited: Any, script: WatchedScript, parts: ModelParts) -> Trainee:
    settings = parts.setup.settings
    if not settings.audits or not isinstance(audited, Loop):
        raise QuorateError(
            "an auditor replays a step that is given as a function, so `audits` and `audited` need each other",
            "audits=0.2, audited=quorate.proofs.Loop(model, optimizer, data, step, steps=..., batch=...)",
        )
    if any(script.noisy_optimizers):
        raise QuorateError(
            "an auditor can't replay Opacus's secret noise", 'withstand cheats by aggregator="multi_krum" instead'
        )
    if (unwrap_model(audited.model), [audited.optimizer], audited.steps) != (
        script.model,
        script.optimizers,
        settings.steps,
    ):
        raise QuorateError(
            "`audited` has another model, optimizer or `steps`", "pass its `model` and `optimizer`, and no `steps`"
        )
    if parts.is_replicated:
        raise QuorateError("an auditor replays one process", "start each process as a worker of its own")
    if parts.setup.count_bytes() > _MOST_AUDITED_BYTES:
        raise QuorateError(
            f"audits take up to {_MOST_AUDITED_BYTES >> 20} MiB of trained parameters", "freeze layers, or use LoRA"
        )
    trainee = Trainee(audited, parts)
    trainee.require_repeatable(settings.tolerance)
    return trainee


class Protections:
    """A worker's protections, if it has any; its link calls `introduce` and `answer` in another thread.

    Args:
        audited: That argument of `quorate.distributed`.
    """

    def __init__(
        self, script: WatchedScript, parts: ModelParts, audited: Any, warn: Callable[[WarningText], None]
    ) -> None:
        self._script = script
        self._parts = parts
        self._settings = parts.setup.settings
        self._warn = warn
        opacus.require_known_wrapper(script)
        self.has_noise = any(script.noisy_optimizers)
        if self.has_noise and self._settings.privacy is not None:
            raise QuorateError(
                "`privacy` clips the gradients and adds the noise itself", "leave out Opacus's `make_private`"
            )
        self.hides_data = self.has_noise or self._settings.secure_aggregation
        # Adagrad has a state from the start.
        self.has_own_weights = any(
            _count_optimizer_steps(each) if isinstance(each, torch.optim.Adagrad) else each.state
            for each in script.optimizers
        )
        self._trainee = None
        if audited is not None or self._settings.audits:
            self._trainee = _make_trainee(audited, script, parts)
        self._noisy_steps: opacus.NoisySteps | None = None
        self.ledger: OwnLedger | None = None
        """That of a party with `privacy` or Opacus."""
        self.paid_model: PaidModel | None = None
        self._holder: Holder | None = None
        self.counts: dict[str, tuple[float, ...]] = {}
        """What the parties have counted together, which a new server gets back."""
        self._has_stepped = False
        self._allowed_steps = 0
        self._masking: MaskingPacker | None = None
        self._audited: AuditedPacker | None = None
        self._lock = threading.Lock()

    def start(self, invitation: Invitation, samplers: Iterable[Any], stack: ExitStack) -> list[str]:
        """Prepare all before the first connection, and return who can read what."""
        pinned = self._settings.pinned
        self._signer = load_signer(invitation, pinned, is_known=pinned is not None or bool(self._settings.audits))
        lines = describe_protections(self._settings)
        if self.has_noise:
            self._noisy_steps = opacus.NoisySteps(self._script, samplers, stack)
            lines.append(opacus.NOTICE)
            if not invitation.is_shared and invitation.identity.bundle is not None:
                self.ledger = OwnLedger(None, invitation, stack)
        if self.has_noise or self._settings.privacy is not None:
            self._parts.fix_buffers()
        else:
            require_unlimited(invitation, "a training")
        return lines

    def require_whole_account(self, welcome: Welcome) -> None:
        """Raise if this worker may have spent more than its ledger, or its accountant of Opacus, knows."""
        if self.ledger is not None:
            self.ledger.join(welcome.training, welcome.ledgers)
        if self._noisy_steps is None:
            return
        optimizers = self._script.noisy_optimizers
        if self.ledger is not None:
            ledger = OpacusLedger(self.ledger.ledger)
            self._noisy_steps.pay = ledger.pay
            for optimizer in optimizers:
                ledger.compare(optimizer)
        elif welcome.step and welcome.has_predecessor and not welcome.is_last:
            accountant, _ = find_accountant(optimizers[0])
            if accountant is None or not accountant.history:
                raise QuorateError(
                    f"this worker joins at step {welcome.step} after another has left, but Opacus's accountant knows no"
                    " earlier step. A shared secret or a variable has no ledger that could tell of them",
                    "give each worker a file of its own: quorate federation invite FOLDER NAME --out NAME.json; or"
                    " load the accountant's state before the `with`",
                )

    def _get_holder(self, worker: int) -> Holder:
        with self._lock:
            if self._holder is None:
                most_bytes = self._parts.setup.count_packet_bytes() + _MOST_TALLY_BYTES
                self._holder = Holder(worker, self._signer, self._settings.pinned, most_bytes)
            return self._holder

    def introduce(self, hello: Hello, worker: int) -> Hello:
        """Return the state with which to connect."""
        changes: dict[str, Any] = {"counts": dict(self.counts)}
        if self.has_noise or self._trainee is not None:  # a checksum would let the server test a guess of a seed
            changes |= {"generators": (), "samplers": 0}
        if self._settings.secure_aggregation:
            holder = self._get_holder(worker)
            holder.take_number(worker)
            changes["holder"] = holder.key.hex()
            if self.has_own_weights and hello.version < 0:
                changes |= {"checksum": 0, "crc": 0}
        return hello.model_copy(update=changes)

    def answer(self, question: Question, request: Tensors) -> Packet:
        """Return the reply to the server's question."""
        try:
            if self._holder is not None and question.topic in ("survivors", "sum"):
                tensors = self._holder.reply(question.topic, request)
            elif self.paid_model is not None and question.topic == PAID_MODEL:
                tensors = self.paid_model.reply()
            elif self._audited is not None and question.topic == OPENING:
                tensors = self._audited.open(request)
            else:
                raise Refused("this worker answers no such question")
        except QuorateError as error:
            return Packet(Reply(number=question.number, refusal=self._release_error(error)[:500]))
        return Packet(Reply(number=question.number), tensors)

    def _release_error(self, error: QuorateError) -> str:
        """Return what the server may learn of an error. A refusal is the only text that a worker sends about one."""
        if not self.hides_data:
            return error.problem
        text = describe_publicly(error, "worker")
        if text != error.problem:
            print_event(f"this worker refuses a question of the server: {error}")
        return text

    def find_holder(self, worker: int) -> Holder | None:
        """Return this worker's keys, if it masks what it sends."""
        return self._get_holder(worker) if self._settings.secure_aggregation else None

    def make_packer(self, worker: int, get_factor: Callable[[], float] = lambda: 1.0) -> Packer:
        """Return the packer of all updates; see `MaskingPacker`."""
        packer = Packer()
        if self._settings.secure_aggregation:
            self._masking = MaskingPacker(self._get_holder(worker), self.has_own_weights, self._warn, get_factor)
            packer = self._masking
        if self._trainee is not None:
            self._audited = AuditedPacker(packer, self._trainee, worker, self._signer, self._settings)
            return self._audited
        return packer

    def require_whole_last_change(self) -> None:
        """Raise if the final model has only a part of this worker's last steps."""
        if self._masking is not None and self._masking.has_cut_last_change:
            raise RunError(
                "this worker's last change is far larger than the earlier ones, and does not fit into its masked words,"
                " so the final model has only a part of it",
                'pass codec="identity", whose words have more room' + OR_UNMASKED,
            )

    def withhold(self, fields: dict[str, Any]) -> dict[str, Any]:
        """Return the fields of an update without those that depend on the data."""
        if self._settings.own_data:
            if self._settings.secure_aggregation:
                del fields["samples"]
        elif self.has_noise or self._trainee is not None:
            del fields["samples"]
        if self.hides_data or self._trainee is not None:
            del fields["first_batch"], fields["scale"]
            schedule: Schedule = fields["schedule"]
            # A scheduler may keep a loss, as `ReduceLROnPlateau` does.
            counters = {name: each for name, each in schedule.numbers.items() if isinstance(each, int)}
            fields["schedule"] = schedule.model_copy(update={"numbers": counters})
        return fields

    def require_allowed_update(self, optimizer: int) -> None:
        """Raise if the update that begins would break a promise."""
        if not self._has_stepped:
            self._has_stepped = True
            opacus.require_known_wrapper(self._script)
        if self._noisy_steps is not None:
            self._noisy_steps.require_noise(optimizer)
        if self._trainee is not None:
            self._allowed_steps -= 1
            if self._allowed_steps:
                raise _make_step_error()

    def take_audited_step(self, step: int, common: Mapping[str, Tensor]) -> Any:
        """Call the script's function for a step of the run."""
        assert self._audited is not None
        self._allowed_steps = 1
        result = self._audited.take_step(step, common, partial(self._script.accept_weights, 0))
        if self._allowed_steps:
            raise _make_step_error()
        return result


def _make_step_error() -> QuorateError:
    return QuorateError(
        "an auditor replays only the function of `audited`, which must call `optimizer.step()` exactly once",
        "write the loop as `for result in loop.train():`",
    )
