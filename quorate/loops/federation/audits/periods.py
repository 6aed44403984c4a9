"""A period of steps as both a worker and its auditor compute it, and what the worker claims about it."""

from __future__ import annotations

import hashlib
from typing import Annotated, Any

import torch
from pydantic import BaseModel, ConfigDict, Field, ValidationError
from torch import Tensor

from quorate.core.digests import digest_of_json, tensor_digest
from quorate.core.errors import QuorateError
from quorate.core.global_generators import seed_all_temporarily
from quorate.core.prng import Rand, StepContext
from quorate.loops.federation.member.model_parts import ModelParts
from quorate.loops.federation.questions import Tensors, read_bytes
from quorate.loops.federation.setup import Settings
from quorate.programs.local_steps.fragments import Fragment
from quorate.programs.rounds.coding import Change, locate_context
from quorate.programs.rounds.messages import (
    PARAMETERS,
    Count,
    Hexadecimal,
    InvalidMessage,
    Update,
)
from quorate.proofs.loop import Loop, _copy_optimizer_tensor
from quorate.proofs.state import digest_of_state
from quorate.tasks.data.reading import require_repeatable
from quorate.training.miniature import list_parameters

CLAIM, OPENING, VERDICT = "claim", "opening", "verdict"
"""The names of tensors in packets; the last two are also the topics of the questions for them."""
END = "end"
"""The topic by which the auditor learns that the run is over."""
LABEL = b"quorate audited period 1"
Named = dict[str, Tensor]


class Claim(BaseModel):
    """What a worker says of its change.

    Args:
        model: The digest of the model with which the period has begun.
        steps: The run's steps that the worker has made, which decide its batches and rates.
        before: The commitment to its optimizer's state; "" for a new optimizer.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    model: Hexadecimal
    steps: Annotated[tuple[Count, ...], Field(min_length=1)]
    before: Hexadecimal
    after: Hexadecimal
    threads: Annotated[int, Field(ge=1, le=1024)]

    @classmethod
    def read(cls, tensors: Tensors) -> Claim:
        """Return the claim in a packet, or raise `InvalidMessage`."""
        try:
            return cls.model_validate_json(read_bytes(tensors, CLAIM))
        except ValidationError as error:
            raise InvalidMessage("a damaged claim") from error


def commit(state: Named, salt: bytes) -> str:
    """Return a digest against which nobody without the salt can test a guess."""
    return hashlib.sha256(salt + digest_of_state(state)).hexdigest()


def describe_case(worker: int, settings: Settings, update: Update, upload: Tensors) -> bytes:
    """Return what a worker signs. The auditor reads data for nothing else, so a server can't question it about them."""
    header = update.model_dump(mode="json", exclude={"report", "fragments"})
    digests = [[name, *(tensor_digest(each).hex() for each in upload[name])] for name in sorted(upload)]
    return LABEL + digest_of_json([worker, settings.model_dump(mode="json"), header, digests])


class Trainee:
    """A script's `Loop`, whose model and optimizer can be set to the beginning of a period."""

    def __init__(self, training: Loop, parts: ModelParts) -> None:
        self._training = training
        self.parts = parts
        self._modes = {each: each.training for each in training.model.modules()}
        self.new_state = self.read_optimizer() if isinstance(training.optimizer, torch.optim.Adagrad) else {}
        """That of an optimizer before its first step."""

    def read_optimizer(self) -> Named:
        """Return a copy of the optimizer's state."""
        optimizer = self._training.optimizer
        state = {}
        for number, parameter in enumerate(list_parameters(optimizer)):
            for key, value in optimizer.state.get(parameter, {}).items():
                if isinstance(value, Tensor):
                    state[f"{number}/{key}"] = value.to("cpu", copy=True, memory_format=torch.contiguous_format)
                elif value is not None:
                    raise QuorateError(
                        f"the optimizer's state `{key}` is no tensor, so it can't be audited", "use SGD or Adam"
                    )
        return state

    @torch.no_grad()
    def begin(self, model: Named, state: Named) -> None:
        """Load a flat model, and the optimizer's state."""
        self.parts.write(model)
        self._first = self.parts.read()[PARAMETERS]  # as the model's dtype has rounded it
        optimizer = self._training.optimizer
        optimizer.zero_grad()
        optimizer.state.clear()
        parameters = list_parameters(optimizer)
        for name, value in state.items():
            number, _, key = name.partition("/")
            parameter = parameters[int(number)]
            optimizer.state[parameter][key] = _copy_optimizer_tensor(key, value, parameter)

    def take_step(self, step: int, worker: int, seed: int) -> Any:
        """Make a worker's step of the run, and return the result of the script's function."""
        training = self._training
        for module, mode in self._modes.items():  # which a validation may have changed
            module.training = mode
        rand = Rand(seed).fold("worker", worker)
        with seed_all_temporarily(rand.fold(step).seed % (1 << 32)):
            (batch,) = training.batches(step, step + 1, rand)
            return training._step(training.model, training.optimizer, *batch)

    @torch.no_grad()
    def encode(self, fragment: Fragment, context: StepContext) -> Change:
        """Return the change since `begin`. It has no residual, in which a cheat could hide anything."""
        scratch = torch.empty_like(self._first)
        messages = []
        for bucket in fragment:
            message, _ = bucket.encode_gradient(
                self.parts.parameters, self._first, scratch, {}, locate_context(context, bucket)
            )
            messages.append(message)
        return Change(fragment, messages, context)

    def require_repeatable(self, tolerance: float) -> None:
        """Make two steps twice, and raise if an auditor would take their difference for a forgery."""
        require_repeatable(self._training.data)
        model = self.parts.read()
        changes = []
        for _ in range(2):
            self.begin(model, self.new_state)
            for step in range(min(2, self._training.steps)):
                self.take_step(step, 0, 0)
            self.read_optimizer()
            changes.append(self.parts.read()[PARAMETERS] - self._first)
        self.begin(model, self.new_state)
        if not (changes[0] - changes[1]).norm() <= tolerance * changes[0].norm():
            raise QuorateError(
                "the same two steps give different or infinite weights, so an audit would exclude this worker",
                "let the step depend only on its arguments and the global generators; on a GPU, give tolerance=0.01",
            )
