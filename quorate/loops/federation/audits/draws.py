"""The server's side of audits: it draws changes that have arrived, and learns only whether each is confirmed."""

from __future__ import annotations

import itertools
import json
import secrets
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from typing import NamedTuple

from torch import Tensor

from quorate.loops.federation.audits.periods import (
    OPENING,
    VERDICT,
    Claim,
)
from quorate.loops.federation.questions import Questions, Tensors, Waiting, run_together, write_bytes
from quorate.loops.federation.setup import Settings
from quorate.programs.rounds.messages import (
    InvalidMessage,
    Update,
)
from quorate.programs.rounds.record import Observer, Record
from quorate.programs.rounds.rule import Round
from quorate.proofs.state import digest_of_state

_KNOWN_MODELS = 16
_PATIENCE = 60.0  # seconds for an opening, besides its transfer
_TRANSFERS = 80  # times the seconds of an upload; with Adam, an opening is 20 times as large


def draw(share: float) -> bool:
    """Return True with a probability, in a way that no worker can foresee."""
    return secrets.SystemRandom().random() < share


class _Case(NamedTuple):
    """A change that has not been through a draw yet."""

    update: Update
    upload: Tensors
    claim: Claim


class Audits:
    """Checks the changes of each round.

    Args:
        count_fault: Makes a worker begin anew with the run's model, given a reason.
    """

    def __init__(
        self, settings: Settings, questions: Questions, observer: Observer, count_fault: Callable[[int, str], None]
    ) -> None:
        self._settings = settings
        self._questions = questions
        self._observer = observer
        self._count_fault = count_fault
        self.auditor: int | None = None
        """Its number, while it is connected."""
        self._models: deque[tuple[str, int]] = deque(maxlen=_KNOWN_MODELS)  # digests, each with its step
        self._cases: dict[int, _Case] = {}
        self._last: dict[int, Claim] = {}
        self._made: defaultdict[int, int] = defaultdict(int)  # the claimed steps, by process
        self._drawn = 0
        self._confirmed = 0
        self._changes = 0

    def note_model(self, model: Mapping[str, Tensor], step: int) -> None:
        """Remember a model with which a period may begin."""
        self._models.append((digest_of_state(model).hex(), step))

    def add(self, worker: int, update: Update, upload: Tensors) -> None:
        """Keep a change until its round, or raise `InvalidMessage`."""
        claim = Claim.read(upload)
        is_ordered = all(before < after for before, after in itertools.pairwise((*claim.steps, update.step)))
        if not is_ordered or update.samples or update.step > (self._settings.steps or update.step):
            raise InvalidMessage("a claim of steps or samples that it can't have had")
        self._cases[worker] = _Case(update, upload, claim)

    def check(self, round: Round, record: Record, terms: Tensors, upload_seconds: float) -> Waiting[Round]:
        """Return a round without the changes that have failed, and note their workers in the record."""
        contributions = dict(round.contributions.get(0, {}))
        drawn = {}
        for worker, each in contributions.items():
            if each.change is None or worker not in self._cases:  # a postponed change has had its draw
                continue
            case = self._cases.pop(worker)
            if not self._continues_chain(worker, case.claim):
                self._count_fault(worker, "has begun its period from a state that this server does not know")
                contributions[worker] = each._replace(change=None)
                continue
            self._changes += 1
            self._last[worker] = case.claim
            self._made[each.process] += len(case.claim.steps)
            # Only steps that can be audited are credited.
            contributions[worker] = each._replace(
                update=each.update.model_copy(update={"made": self._made[each.process]})
            )
            if worker in record.suspects or draw(self._settings.audits):
                drawn[worker] = self._audit(worker, case, record, terms, _PATIENCE + _TRANSFERS * upload_seconds)
        verdicts = yield from run_together(list(drawn.values()))
        for worker, is_confirmed in zip(drawn, verdicts, strict=True):
            self._drawn += 1
            self._confirmed += is_confirmed
            if not is_confirmed:
                del self._last[worker]
                contributions[worker] = contributions[worker]._replace(change=None)
        if round.is_last:
            self._observer.log(
                f"this server has drawn {self._drawn} of {self._changes} updates, and the auditor has confirmed"
                f" {self._confirmed}; workers excluded: {len(record.excluded)}"
            )
        return round._replace(contributions={0: contributions})

    def _continues_chain(self, worker: int, claim: Claim) -> bool:
        has_model = any(digest == claim.model and step <= claim.steps[0] for digest, step in self._models)
        return has_model and (not claim.before or (worker in self._last and claim.before == self._last[worker].after))

    def _audit(self, worker: int, case: _Case, record: Record, terms: Tensors, patience: float) -> Waiting[bool]:
        request = {"sequence": write_bytes(str(case.update.sequence).encode())}
        reply = yield from self._questions.ask(worker, OPENING, request, patience)
        if not isinstance(reply, Mapping) or OPENING not in reply:  # it may have crashed, or know that it would fail
            record.suspects = sorted({*record.suspects, worker})
            self._count_fault(worker, "has not opened a drawn period, so all its further ones are audited")
            return False
        facts = [worker, self._settings.model_dump(mode="json"), case.update.model_dump(mode="json")]
        question = {"facts": write_bytes(json.dumps(facts).encode()), OPENING: reply[OPENING], **terms}
        question |= {f"upload/{name}": each for name, each in case.upload.items()}
        verdict = None
        while verdict is None:
            if self.auditor is None:
                self._observer.note_waiting(f"step {record.step}: waiting for the auditor, since no audit is skipped")
                yield
            else:
                verdict = yield from self._questions.ask(self.auditor, VERDICT, question)
        if isinstance(verdict, str):
            self._observer.log(f"step {case.update.step}: the auditor rejects the update of client {worker - 1}")
            record.excluded = sorted({*record.excluded, worker})
        return not isinstance(verdict, str)
