"""Adds up the parties' terms at the server, whether it can read them or not."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.layout import Layout
from quorate.core.log import Problem
from quorate.core.messages import Message
from quorate.loops.federation.masks.holder import SENDER
from quorate.loops.federation.masks.unmasking import Committee, Unmasking
from quorate.loops.federation.masks.words import decode_numbers, describe_numbers
from quorate.loops.federation.parties import coded, terms
from quorate.loops.federation.questions import Tensors, Waiting
from quorate.loops.parties import binned, noisy_counts, tallies
from quorate.loops.step import codes
from quorate.programs.rounds.coding import HOST, read_message
from quorate.programs.rounds.messages import InvalidMessage, Term
from quorate.programs.rounds.record import Observer

_LARGEST = 1e15  # number of a term; the squares of larger ones may overflow
_KEPT_COMMITTEES = 4


class Received(NamedTuple):
    """A term, its checked tensors, and when it has arrived."""

    term: Term
    tensors: Tensors
    time: float


class Sum(NamedTuple):
    """The workers in a sum, its exact numbers (k,), and its values (d,) if it has any; coded ones are not added."""

    workers: list[int]
    numbers: Tensor
    values: Tensor | None


def _require_valid_tally(term: Term) -> None:
    if term.noise is None:
        if any(each.kind not in binned.KINDS for each in term.forms):
            raise InvalidMessage("a metric of noisy counts without noise")
        words = tallies.count_words(len(term.names)) + binned.count_words(term.forms, term.stage)
    elif not term.forms or any(each.kind == "mean" and each.bounds is None for each in term.forms):
        raise InvalidMessage("a validation with noise that lacks its metrics or their bounds")
    else:
        words = noisy_counts.count_words(term.forms)
    if term.numbers not in (0, words):
        raise InvalidMessage("a validation whose words don't match its names")


class Adder:
    """Checks and adds terms.

    Args:
        layout: That of the model's parameters, which limits the values of a term.
        unmasking: None if terms have no masks.
    """

    def __init__(self, layout: Layout, unmasking: Unmasking | None, observer: Observer) -> None:
        self._layout = layout
        self._unmasking = unmasking
        self._observer = observer
        self._committees: dict[int, Committee] = {}

    def find_committee(self) -> Committee | None:
        """Return the key holders for the next terms; None without masks, or with too few workers."""
        committee = None if self._unmasking is None else self._unmasking.renew_committee()
        if committee is not None:
            self._committees[committee.number] = committee
            if len(self._committees) > _KEPT_COMMITTEES:
                del self._committees[next(iter(self._committees))]
        return committee

    def read(self, worker: int, term: Term, tensors: Tensors) -> Tensors:
        """Return the tensors of a term, or raise `InvalidMessage`; none if they can't be used."""
        if term.entries > self._layout.numel:
            raise InvalidMessage(f"gradients with {term.entries} entries")
        if term.coded is not None and (term.entries or term.topic != "step" or self._unmasking is not None):
            raise InvalidMessage("coded gradients in a term that can't have them")
        if term.topic == "tally":
            _require_valid_tally(term)
        if term.is_fault or not term.numbers:
            return {}
        if self._unmasking is not None:
            return self._read_masked(worker, term, tensors)
        dtype = {"step": torch.float32, "tally": torch.int32}.get(term.topic, torch.float64)
        like = {terms.NUMBERS: (torch.empty(term.numbers, dtype=dtype, device="meta"),)}
        found = {name: read_message(tensors, name, each) for name, each in like.items()}
        if term.entries:
            floats = (torch.empty(term.entries, dtype=torch.float32, device="meta"),)
            template = floats if term.is_exact else codes.describe(term.entries)
            found[terms.VALUES] = read_message(tensors, terms.VALUES, template)
        elif term.coded is not None:
            found[terms.VALUES] = read_message(tensors, terms.VALUES, coded.describe_message(term.coded, self._layout))
        return found

    def _read_masked(self, worker: int, term: Term, tensors: Tensors) -> Tensors:
        committee = self._committees.get(term.committee)
        if committee is None:
            return {}
        words: Message = (describe_numbers(term.numbers),)
        if term.topic == "tally":  # whose numbers are words already
            words = (torch.empty(term.numbers, dtype=torch.int32, device="meta"),)
        if term.entries:
            words += (terms.describe_words(term),)
        message = read_message(tensors, terms.MASKED, committee.describe_upload(words)[1:])
        if SENDER.unpack_from(message[-1].numpy().tobytes())[0] != worker:
            raise InvalidMessage("an envelope of another worker")
        return {terms.MASKED: message}

    def add(self, received: Mapping[int, Received], needs_all: bool = False) -> Waiting[Sum | None]:
        """Return the sum of some terms that belong together; None if there is none.

        Args:
            needs_all: Whether a masked sum must stay masked if it lacks one of them.
        """
        found = yield from self._add(received, needs_all)
        if found is None or received[found.workers[0]].term.topic != "step":
            return found
        if found.values is not None and received[found.workers[0]].term.is_exact:
            return Sum(found.workers, torch.cat([found.numbers.float(), found.values]), None)
        return found

    def _add(self, received: Mapping[int, Received], needs_all: bool) -> Waiting[Sum | None]:
        usable = {worker: each for worker, each in sorted(received.items()) if each.tensors}
        if not usable:
            return None
        if self._unmasking is None:
            return self._add_plain(usable)
        term = next(iter(usable.values())).term
        committee = self._committees.get(term.committee)
        uploads = {w: each.tensors[terms.MASKED] for w, each in usable.items() if each.term.committee == term.committee}
        if committee is None:
            return None
        fewest = len(received) if needs_all else 0
        if term.noise is not None:
            fewest = term.noise.fewest
        opened = yield from self._unmasking.open_sum(uploads, terms.compute_subject(term), committee, fewest)
        if isinstance(opened, str):
            if len(uploads) == len(received) and term.topic == "step":  # otherwise a fault has been reported
                self._observer.log(Problem(f"step {term.step}: a sum stays masked, since {opened}; that step is lost"))
            return None
        values = terms.decode_words(opened.words[1], term) if term.entries else None
        numbers = opened.words[0] if term.topic == "tally" else decode_numbers(opened.words[0])
        return Sum(opened.workers, numbers, values)

    def _add_plain(self, received: Mapping[int, Received]) -> Sum | None:
        total = None
        for worker, (term, tensors, _) in received.items():
            numbers = tensors[terms.NUMBERS][0].to(torch.int64 if term.topic == "tally" else torch.float64)
            try:
                values = self._decode(term, tensors)
                if not numbers.abs().max() < _LARGEST:
                    raise InvalidMessage("NaN or huge values")
            except InvalidMessage as error:
                self._observer.note_problem(worker, "fault", f"has sent {error.problem}, and is left out of a sum")
                continue
            if total is None:
                total = Sum([worker], numbers.clone(), values)
                continue
            total.workers.append(worker)
            total.numbers.add_(numbers)
            if total.values is not None and values is not None:
                total.values.add_(values)
        return total

    def _decode(self, term: Term, tensors: Tensors) -> Tensor | None:
        if term.coded is not None:
            coded.require_usable(term.coded, tensors[terms.VALUES], _LARGEST)
        if not term.entries:
            return None
        if not tensors[terms.VALUES][-1].abs().sum() < _LARGEST:
            raise InvalidMessage("NaN or huge values")
        if term.is_exact:
            return tensors[terms.VALUES][0].clone()
        return codes.decode(tensors[terms.VALUES], term.entries, HOST)
