"""The server's sums of masked changes, and the terms under which workers send the next ones."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from quorate.core.log import Problem
from quorate.core.messages import Message
from quorate.loops.federation.masks.holder import SENDER
from quorate.loops.federation.masks.packer import find_weight
from quorate.loops.federation.masks.unmasking import Committee, Unmasking
from quorate.loops.federation.masks.words import (
    MOST_WORKERS,
    ROOM,
    TERMS,
    Terms,
    count_blocks,
    decode_numbers,
    decode_words,
    find_exponents,
    find_share,
)
from quorate.loops.federation.questions import Tensors, Waiting, run_together
from quorate.loops.federation.trust_settings import FEWEST_SUMMED
from quorate.programs.rounds.coding import Change, Coding, read_message
from quorate.programs.rounds.messages import (
    STATISTICS,
    InvalidMessage,
    Update,
)
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.record import Observer
from quorate.programs.rounds.rule import Contribution, Round, Total
from quorate.programs.scaling.measure import Measured

_NUMBER = "number of the terms"  # among a contribution's extras
_FIRST_LIMIT = 64.0  # with words of 32 bits, which suit any scale
_MOST_IN_A_BYTE = 18  # workers, each with seven levels on either side
_LARGEST_FALL = 4.0
_LEAST_SHARE = 1 / 32  # of the mean limit; a block without changes, as of a rare token, may get some at any time
_TIGHT, _TIGHT_SHARE = 2.0, 0.02  # times its limit that a block would need, and the share of blocks that may
_CLIPPED, _LOOSE = 5.0, 0.4  # the same factor for any block, and for the median one


@dataclass
class _Slot:
    """What is known of a fragment.

    Args:
        peaks: The mean largest magnitude of each block in its last sum, until the terms have been reviewed.
        is_spent: Whether its workers must take their changes back.
        has_latecomer: Whether a change has had outdated terms; new ones in each round would shut a slow worker out.
        short_rounds: Its latest rounds that have had too few changes.
    """

    terms: Terms
    committee: Committee
    peaks: Tensor | None = None
    is_spent: bool = False
    has_latecomer: bool = False
    is_announced: bool = False
    short_rounds: int = 0

    @property
    def is_too_coarse(self) -> bool:
        """Whether workers may send nothing because their words are all 0."""
        return self.short_rounds > 1 and self.terms.bits < 32


class Sums:
    """The fragments of one pace.

    Args:
        bits: The least length of a word.
        earlier: Those of the last pace.
    """

    def __init__(
        self,
        method: Method,
        coding: Coding,
        cycle: int,
        unmasking: Unmasking,
        observer: Observer,
        bits: int,
        earlier: Sums | None,
    ) -> None:
        self._method = method
        self.coding = coding
        self._unmasking = unmasking
        self._observer = observer
        self._bits = bits
        self._cycle: int = cycle
        self._peak: float = 0.0 if earlier is None else earlier._peak * cycle / earlier._cycle
        """A recent largest magnitude of a change."""
        self._guess = self._peak
        self._slots: dict[int, _Slot] = {}
        self._ended: set[int] = set()  # the fragments of the last round, of which no punctual change is in transit

    def get_terms(self, fragment: int) -> Terms:
        """Return the present terms of a fragment that has any."""
        return self._slots[fragment].terms

    def list_notices(self, is_welcome: bool, is_ending: bool) -> dict[str, Message]:
        """Return all terms for a welcome, or the new ones for a result."""
        committee = self._unmasking.committee
        if committee is None or not is_welcome:
            committee = self._unmasking.renew_committee()
        if committee is None:
            return {}
        notices = {}
        for fragment in range(self.coding.count):
            slot = self._slots.get(fragment)
            if slot is None or (not is_welcome and self._is_outdated(fragment, committee, is_ending)):
                slot = _Slot(self._make_terms(fragment, slot, committee), committee)
                self._slots[fragment] = slot
            if is_welcome or not slot.is_announced:
                notices[f"{TERMS}{fragment}"] = slot.terms.write()
            slot.is_announced |= not is_welcome
        return notices

    def _is_outdated(self, fragment: int, committee: Committee, is_ending: bool) -> bool:
        slot = self._slots[fragment]
        if slot.is_spent or slot.is_too_coarse or not self._unmasking.can_open(slot.committee):
            return True
        if fragment not in self._ended or is_ending:
            return False
        terms = slot.terms
        if slot.committee is not committee or not terms.capacity / 2 <= self._count_places() - 1 <= terms.capacity:
            return True
        if slot.peaks is None or slot.has_latecomer:
            slot.has_latecomer = False
            return False
        needed = _find_limits(slot.peaks, terms.bits) / terms.limits
        is_tight = needed.max() > _CLIPPED or (needed > _TIGHT).double().mean() > _TIGHT_SHARE
        return bool(terms.is_guess or is_tight or needed.median() < _LOOSE)

    def _count_places(self) -> int:
        return min(MOST_WORKERS, max(FEWEST_SUMMED, len(self._unmasking.keys)) + 1)  # one is for a newcomer

    def _make_terms(self, fragment: int, old: _Slot | None, committee: Committee) -> Terms:
        capacity = self._count_places()
        is_guess = old is None or (old.terms.is_guess and old.peaks is None)
        bits = max(self._bits, 16 if capacity > _MOST_IN_A_BYTE else 8)
        if is_guess:
            bits = max(bits, 16 if self._guess else 32)
        if old is None:
            blocks = sum(count_blocks(self.coding.get_fragment(fragment, is_up=True)))
            exponents = find_exponents(torch.full((blocks,), ROOM[bits] * self._guess or _FIRST_LIMIT, device="cpu"))
        elif old.is_too_coarse:
            is_guess = True
            bits = 2 * old.terms.bits
            exponents = old.terms.exponents
        elif old.peaks is None:
            exponents = old.terms.exponents
        elif old.terms.is_guess:
            exponents = find_exponents(_find_limits(old.peaks, bits))
        else:
            exponents = find_exponents(_find_limits(old.peaks, bits).maximum(old.terms.limits / _LARGEST_FALL))
        number = next(self._unmasking.numbers)
        return Terms(number, committee.number, bits, capacity, is_guess, committee.announce(), exponents)

    def read(self, worker: int, process: int, update: Update, fragment: int, tensors: Tensors) -> Contribution | None:
        """Return a worker's masked change; None if its terms are outdated."""
        name = str(fragment)
        if fragment >= self.coding.count or not tensors.get(name):
            raise InvalidMessage(f"fragment {fragment} without masked words")
        slot = self._slots.get(fragment)
        if slot is None:
            return None
        if tensors[name][0].tolist() != [slot.terms.number]:
            slot.has_latecomer = True
            return None
        buckets = self.coding.get_fragment(fragment, is_up=True)
        statistics = len(self._method.templates[STATISTICS]) if fragment == self.coding.count - 1 else 0
        message = read_message(
            tensors, name, slot.committee.describe_upload(slot.terms.describe_words(buckets, statistics))
        )
        if SENDER.unpack_from(message[-1].numpy().tobytes())[0] != worker or not buckets.buckets:
            raise InvalidMessage("an envelope of another worker or fragment")
        change = Change(buckets, [message[1:]], self._method.make_context(update.version, worker))
        return Contribution(process, update, change, {_NUMBER: message[0]}, {})

    def drop_outdated(self, round: Round) -> Round:
        """Return a round without the changes that their workers have taken back."""
        contributions = {}
        for fragment, waiting in round.contributions.items():
            contributions[fragment] = {
                worker: each
                for worker, each in waiting.items()
                if int(each.extras[_NUMBER]) == self.get_terms(fragment).number
            }
        return round._replace(contributions=contributions)

    def open(self, round: Round, postpone: Callable[[int, Mapping[int, Contribution]], None]) -> Waiting[Round]:
        """Return a round with its totals; `postpone` takes a worker's changes that wait for more company."""
        tasks = [self._open_fragment(round, each, postpone) for each in round.contributions]
        found = dict(zip(round.contributions, (yield from run_together(tasks)), strict=True))
        self._ended = set(found)
        totals = {fragment: total for fragment, (_, total) in found.items() if total is not None}
        return round._replace(contributions={fragment: each for fragment, (each, _) in found.items()}, totals=totals)

    def _open_fragment(
        self, round: Round, fragment: int, postpone: Callable[[int, Mapping[int, Contribution]], None]
    ) -> Waiting[tuple[dict[int, Contribution], Total | None]]:
        contributions = round.contributions[fragment]
        uploads = {worker: each.change.messages[0] for worker, each in contributions.items() if each.change is not None}
        dropped = {worker: each for worker, each in contributions.items() if worker not in uploads}
        if not uploads or (len(uploads) < FEWEST_SUMMED and not round.is_final):
            for worker in uploads:
                postpone(worker, {fragment: contributions[worker]})
            if fragment in self._slots:
                self._slots[fragment].short_rounds += 1
            return dropped, None
        slot = self._slots[fragment]
        slot.short_rounds = 0
        fitting = dict(itertools.islice(uploads.items(), slot.terms.capacity))
        opened = yield from self._unmasking.open_sum(fitting, slot.terms.compute_subject(fragment), slot.committee)
        if isinstance(opened, str):
            slot.is_spent = True
            outcome = "are lost" if round.is_final else "go with the next one"
            self._observer.log(Problem(f"step {round.step}: a sum stays masked, since {opened}; its steps {outcome}"))
            return dropped, None
        slot.is_spent = len(opened.workers) < len(uploads)
        summed = {each: contributions[each] for each in opened.workers}
        return dropped | summed, self._decode(fragment, opened.words, [each.update for each in summed.values()])

    def _decode(self, fragment: int, total: Message, updates: Sequence[Update]) -> Total:
        slot = self._slots[fragment]
        words, peaks, digits = total
        if peaks.any():
            slot.peaks = slot.terms.decode_peaks(peaks) / len(updates)
            slot.peaks *= max(1.0, self._cycle / max(1, *(each.made for each in updates)))  # a first change is shorter
            self._peak = max(float(slot.peaks.max()), self._peak * 0.5 ** (1 / self.coding.count))
        buckets = self.coding.get_fragment(fragment, is_up=True)
        context = self._method.make_context(0, self._method.server)
        values = decode_words(words, buckets, slot.terms, context)
        weights = [find_weight(self._method, each) for each in updates]
        shares = list(map(find_share, weights, updates))
        numbers = decode_numbers(digits)
        extras = {}
        if len(numbers) > 1:
            extras[STATISTICS] = (numbers[1:] / sum(shares)).to(values[0].dtype)
        lengths = float(numbers[0])
        workers = sum(shares) ** 2 / sum(each**2 for each in shares)
        measured = Measured(1.0, 0.0)
        if lengths > 0:
            agreement = sum(float(each.norm()) ** 2 for each in values) / lengths**2
            measured = Measured(min(1.0, max(1 / workers, agreement)), (lengths / sum(weights)) ** 2, workers)
        return Total(Change(buckets, [(each,) for each in values], context), sum(weights), extras, measured)


def _find_limits(peaks: Tensor, bits: int) -> Tensor:
    return ROOM[bits] * peaks.clamp(min=_LEAST_SHARE * float(peaks.mean()))
