"""The auditor of scripts, who replays periods on copies of the workers' data."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

import torch
from safetensors.torch import load
from torch import Tensor

from quorate.core.errors import DataError, RecipeError
from quorate.core.keys import KEY_BYTES, SIGNATURE_BYTES, Unsealer, is_signed
from quorate.core.log import Problem
from quorate.core.messages import Message
from quorate.core.terminal import escape_line
from quorate.engines.processes.coroutines import drive
from quorate.loops.federation.audits.periods import (
    END,
    LABEL,
    OPENING,
    Claim,
    Named,
    Trainee,
    commit,
    describe_case,
)
from quorate.loops.federation.masks.holder import CLIENTS, SENDER, add_masks
from quorate.loops.federation.masks.packer import find_weight
from quorate.loops.federation.masks.words import (
    MOST_WORKERS,
    TERMS,
    Terms,
    apply_terms,
    decode_numbers,
    decode_words,
    join_words,
)
from quorate.loops.federation.member.model_parts import ModelParts
from quorate.loops.federation.questions import Tensors, read_bytes
from quorate.loops.federation.setup import Settings, to_worker
from quorate.privacy.secure_aggregation.common.openings import repeat_participant
from quorate.privacy.secure_aggregation.key_holders import KeyHolders
from quorate.programs.rounds.averager import Link
from quorate.programs.rounds.coding import (
    Coding,
    read_extras,
)
from quorate.programs.rounds.messages import (
    STATISTICS,
    InvalidMessage,
    Packet,
    Question,
    Reply,
    Update,
)
from quorate.programs.rounds.method import Method
from quorate.proofs.determinism import torch_threads
from quorate.proofs.loop import Loop
from quorate.proofs.state import digest_of_state
from quorate.runs.federation.auditor import AuditedClient

_OF_MACHINE = (OSError, MemoryError, torch.OutOfMemoryError)  # errors that say nothing about a worker
_ROUNDING = 1e-6  # of a length, whose sum may have another order here


class _Forged(Exception):
    """Its text is for the auditor's log, and not for the server."""


def _select[T](tensors: Mapping[str, T], prefix: str) -> dict[str, T]:
    return {name.removeprefix(prefix): each for name, each in tensors.items() if name.startswith(prefix)}


def _compare(what: str, sent: Tensor, right: Tensor, tolerance: float, unit: Tensor | float = 0.0) -> None:
    """Raise `_Forged` beyond a relative tolerance; close numbers may have been rounded a `unit` apart."""
    if sent.shape != right.shape:
        raise _Forged(f"{what} has another shape")
    errors = (sent.double() - right.double()).abs()
    if tolerance:
        errors = (errors - unit).clamp(min=0)
    length = float(right.double().norm())
    if not float(errors.norm()) <= tolerance * length:
        raise _Forged(f"{what} has a relative error of {float(errors.norm()) / (length or 1):.2g}")


class Auditor:
    """Answers the server's questions.

    Args:
        create: Returns the agreed `Loop`, given the folder with a worker's data.
    """

    def __init__(self, create: Callable[[Path | None], Loop], clients: Sequence[AuditedClient], key: Unsealer) -> None:
        self._create = create
        self._clients = {to_worker(each.number): each for each in clients}
        self._key = key
        self._load = lru_cache(maxsize=1)(self._load_trainee)
        if not clients:
            raise DataError("the auditor's list has no client", "add a [[client]] table for each worker")
        for worker in self._clients:  # an error of the auditor's own must not look like a forgery later
            self._load(worker).require_repeatable(tolerance=0.5)
        self.setup = self._load(worker).parts.setup

    def _load_trainee(self, worker: int) -> Trainee:
        training = self._create(self._clients[worker].data)
        if not isinstance(training, Loop):
            raise RecipeError(f"the function returns a `{type(training).__name__}`", "return a `quorate.proofs.Loop`")
        return Trainee(training, ModelParts(training.model, [training.optimizer], Settings(audits=1.0)))

    def serve(self, link: Link) -> None:
        """Audit until the run is over."""
        while True:
            arrival = drive(link.receive(None))
            assert arrival is not None
            question, tensors = arrival.packet
            if not isinstance(question, Question):
                raise InvalidMessage(f"the server has sent an unexpected `{question.kind}`")
            if question.topic == END:
                return
            worker, settings, update = json.loads(read_bytes(tensors, "facts"))
            update = Update.model_validate(update)
            problem = self._find_forgery(worker, Settings.model_validate(settings), update, tensors)
            subject = f"step {update.step}: the update of client {worker - 1}"
            link.log(
                Problem(f"{subject} is not confirmed: {escape_line(problem)}") if problem else f"{subject} is confirmed"
            )
            link.send(Packet(Reply(number=question.number, refusal="not confirmed" if problem else "")))

    def _find_forgery(self, worker: int, settings: Settings, update: Update, tensors: Tensors) -> str:
        if worker not in self._clients:
            return "the auditor's list lacks that client"
        trainee = self._load(worker)
        try:
            self._check(trainee, worker, settings, update, tensors)
        except _Forged as error:
            return str(error)
        except Exception as error:  # a forged state may fail in any way
            if isinstance(error, _OF_MACHINE) or isinstance(error.__cause__, _OF_MACHINE):
                raise
            return f"its period can't be replayed: {error!r}"
        return ""

    def _check(self, trainee: Trainee, worker: int, settings: Settings, update: Update, tensors: Tensors) -> None:
        upload = _select(tensors, "upload/")
        opening = load(self._key.open(read_bytes(tensors, OPENING), LABEL))
        hidden = opening["secrets"].numpy().tobytes()
        identity = bytes.fromhex(self._clients[worker].key)
        # A server admits workers without its `outlier_ratio`. The replay has the one that the worker has signed.
        signature = hidden[:SIGNATURE_BYTES]
        if not is_signed(identity, describe_case(worker, settings, update, upload), signature):
            settings = settings.model_copy(update={"outlier_ratio": None})
        if not is_signed(identity, describe_case(worker, settings, update, upload), signature):
            raise _Forged("it is not signed by the key in the auditor's list")
        settings.require_valid()
        salt = hidden[SIGNATURE_BYTES:][:KEY_BYTES]
        claim = Claim.read(upload)
        model, before, after = (_select(opening, each) for each in ("model/", "before/", "after/"))
        opened = (digest_of_state(model).hex(), claim.before and commit(before, salt), commit(after, salt))
        if opened != (claim.model, claim.before, claim.after):
            raise _Forged("it has opened other states than it has committed to")

        trainee.begin(model, before if claim.before else trainee.new_state)
        with torch_threads(claim.threads):
            for step in claim.steps:
                trainee.take_step(step, worker, settings.seed)

        method = self.setup.model_copy(update={"settings": settings}).make_method()
        replay = _Replay(trainee, method, worker, update, settings.tolerance)
        if settings.secure_aggregation:
            terms = Terms.read(tensors[f"{TERMS}0"])
            root = hidden[SIGNATURE_BYTES + KEY_BYTES :]
            replay.compare_words(_remove_masks(upload["0"][1:], terms, root, worker, identity, settings), terms)
        else:
            replay.compare_change(upload)
        replay.compare_optimizer(after)


def _remove_masks(
    message: Message, terms: Terms, root: bytes, worker: int, identity: bytes, settings: Settings
) -> Message:
    """Mask zeros as the worker has masked its words. That fails unless the key holders have got the same seeds."""
    *words, envelope = message
    upload = SENDER.unpack_from(envelope.numpy().tobytes())[1]
    own = repeat_participant(
        KeyHolders(), root, envelope, b"", number=worker, clients=CLIENTS, round=upload, identity=identity
    )()
    zeros = tuple(map(torch.zeros_like, words))
    *masks, repeated = add_masks(zeros, terms.compute_subject(0), terms.holders, replace(own, pinned=settings.pinned))
    if not repeated.equal(envelope):
        raise _Forged("its masks don't follow from its opening")
    return tuple(each - mask for each, mask in zip(words, masks, strict=True))


class _Replay:
    """Compares what a worker has sent with a trainee that has just replayed its period."""

    def __init__(self, trainee: Trainee, method: Method, worker: int, update: Update, tolerance: float) -> None:
        assert method.pace is not None
        self._trainee = trainee
        self._method = method
        self._update = update
        self._tolerance = tolerance
        self._coding = Coding(method, method.pace)
        self._buckets = self._coding.get_fragment(0, is_up=True)
        self._context = method.make_context(update.version, worker)
        self._extras = trainee.parts.read_extras()

    def compare_change(self, upload: Tensors) -> None:
        sent = self._coding.read_changes(upload, [0], self._context, is_up=True, is_final=False)[0]
        changes = (sent, self._trainee.encode(self._buckets, self._context))
        values = [torch.cat([bucket.decode(message, at) for bucket, message, at in each.iterate()]) for each in changes]
        _compare("its change", values[0], values[1], self._tolerance)
        for name, each in read_extras(upload, self._method.templates).items():
            _compare(f"the model's part `{name}`", each, self._extras[name], self._tolerance * (name == STATISTICS))

    def compare_words(self, sent: Message, terms: Terms) -> None:
        weight = find_weight(self._method, self._update)
        change = self._trainee.encode(apply_terms(self._buckets, terms, weight), self._context)
        right = join_words(change, self._extras[STATISTICS], weight, self._update)
        ones = torch.ones_like(right[0])
        values = [
            torch.cat(decode_words(each, self._buckets, terms, self._context)) for each in (sent[0], right[0], ones)
        ]
        _compare("its change", values[0], values[1], self._tolerance, values[2])
        _compare("the size of its change", sent[1], right[1], self._tolerance, 1.0)
        numbers = decode_numbers(sent[2])
        if sent[2].long().abs().max() > 2**31 // MOST_WORKERS:  # digits that cancel here, but overflow in a sum
            raise _Forged("its running statistics are not encoded as agreed")
        _compare("its running statistics or its length", numbers, decode_numbers(right[2]), self._tolerance + _ROUNDING)

    def compare_optimizer(self, sent: Named) -> None:
        right = self._trainee.read_optimizer()
        if {name: each.shape for name, each in sent.items()} != {name: each.shape for name, each in right.items()}:
            raise _Forged("its optimizer has another kind of state")
        for key in sorted({name.partition("/")[2] for name in right}):
            names = [name for name in right if name.partition("/")[2] == key]
            joined = [torch.cat([state[name].flatten() for name in names]) for state in (sent, right)]
            _compare(f"its optimizer's `{key}`", joined[0], joined[1], self._tolerance)
