"""A worker's side of secure aggregation. No message of the server can turn it off."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

import torch
from torch import Tensor

from quorate.core.errors import QuorateError, RunError
from quorate.core.messages import Message
from quorate.core.warning_kinds import Expense, WarningText
from quorate.loops.federation.masks.holder import Holder, add_masks
from quorate.loops.federation.masks.own_skew import OwnSkew
from quorate.loops.federation.masks.words import (
    LOGGED,
    ROOM,
    SKEW,
    TERMS,
    Terms,
    apply_terms,
    encode_numbers,
    join_words,
)
from quorate.loops.federation.trust_settings import OR_UNMASKED
from quorate.privacy.secure_aggregation.common.openings import open_masks
from quorate.privacy.secure_aggregation.key_holders import KeyHolders
from quorate.programs.local_steps.fragments import Fragment
from quorate.programs.rounds.coding import Change, PendingMessages
from quorate.programs.rounds.messages import (
    BUFFERS,
    PARAMETERS,
    STATISTICS,
    Pace,
    Packet,
    State,
    Update,
    sample_parameters,
)
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.packer import Packer
from quorate.programs.rounds.replica import OwnModel, Replica
from quorate.programs.scaling.lateness import find_lag, find_trust

_USUAL_BATCH = 32  # samples with a weight of 1
_SLOWEST = 1 / 64
_RISK = 0.3  # for the weight of late changes; a server that could set it could silence a worker
_FIRST_MARGIN = 100.0  # times `outlier_ratio`, while the usual change is unknown
_CLIPPED = 2.0  # times its limit that the typical block of a last change may have
_LARGEST_NUMBER = 1e12


def find_weight(method: Method, update: Update) -> float:
    """Return the factor of a worker's change, which the server can't apply."""
    speed = max(update.speed, _SLOWEST)
    if method.weighting == "equal" or method.own_data:
        return 1 / speed
    weight = (update.samples or _USUAL_BATCH) / _USUAL_BATCH
    if update.schedule is not None and update.schedule.clock:
        weight *= find_trust(_RISK, find_lag(speed))
    return weight


class MaskingPacker(Packer):
    """Masks changes, running statistics and logged values.

    Args:
        has_own_weights: Whether this worker begins with a model that it has trained.
        warn: Shows a warning once.
        get_factor: Returns a party's weight by its rows, which the server does not learn.
    """

    _pace: Pace | None = None
    _skew: OwnSkew

    def __init__(
        self,
        holder: Holder,
        has_own_weights: bool,
        warn: Callable[[WarningText], None],
        get_factor: Callable[[], float] = lambda: 1.0,
    ) -> None:
        self._get_factor = get_factor
        self._holder = holder
        self._has_own_weights = has_own_weights
        self._warn = warn
        self._terms: dict[int, Terms] = {}
        self._made: dict[int, int] = {}  # the steps at each fragment's last upload
        self._made_before = 0  # the same for all other fragments
        self._last_steps: set[int] = set()  # the fragments whose last changes are in transit
        self._numbers: dict[str, Tensor] = {}
        self.has_cut_last_change = False
        """Whether most of a last change has not fitted into its words; no later round takes the rest."""

    def make_replica(self, method: Method, model: OwnModel, common: Tensor) -> Replica:
        """Return the usual one."""
        self._method = method
        self._common = common
        return super().make_replica(method, model, common)

    @property
    def _factor(self) -> float:
        """With shared gradients, all changes have the same steps, and so the same weight."""
        return 1.0 if self._pace is not None and self._pace.shares_gradients else self._get_factor()

    def choose_buckets(self, fragment: int, usual: Fragment, update: Update) -> Fragment | None:
        """Send a fragment only after new steps: otherwise, it would hide nothing in a sum, or repeat another one."""
        if not usual.buckets and not self._method.streams:  # such a one may have the running statistics
            raise QuorateError(
                f"fragment {fragment} has no parameters, which secure aggregation needs",
                "use fewer `fragments`" + OR_UNMASKED,
            )
        terms = self._terms.get(fragment)
        if terms is None or not usual.buckets or update.made <= self._made.get(fragment, self._made_before):
            return None
        weight = find_weight(self._method, update) * self._factor
        ratio = self._method.outlier_ratio
        if ratio is None:
            return apply_terms(usual, terms, weight)
        harmless = max(
            float(terms.limits.max()) / ROOM[terms.bits], weight * float(sample_parameters(self._common).abs().max())
        )
        return apply_terms(usual, terms, weight, ratio * harmless * (_FIRST_MARGIN if terms.is_guess else 1))

    def pack(
        self, fragment: int, change: Change, extras: Mapping[str, Tensor], update: Update
    ) -> dict[str, Message] | None:
        """Return the number of the terms, the masked words and their envelope."""
        if BUFFERS in extras:
            raise QuorateError(
                "training has changed a buffer that is no running statistic, which secure aggregation can't add up",
                "register it with `persistent=False`, so that each worker keeps its own" + OR_UNMASKED,
            )
        statistics = extras.get(STATISTICS)
        has_only_statistics = statistics is not None and not any(peaks.any() for _, peaks in change.messages)
        if not has_only_statistics and not any(words.any() for words, _ in change.messages):  # zeros hide nobody
            return None
        self._made[fragment] = update.made
        terms = self._terms[fragment]
        words = join_words(change, statistics, find_weight(self._method, update), update, self._factor)
        if update.has_ended:
            self._last_steps.add(fragment)
            self.has_cut_last_change |= bool((terms.decode_peaks(words[1]) / terms.limits).median() > _CLIPPED)
        own, self.opening = open_masks(KeyHolders(), self._holder.begin_upload())
        masked = add_masks(words, terms.compute_subject(fragment), terms.holders, own)
        return {str(fragment): (torch.tensor([terms.number], device="cpu"), *masked)}

    def complete(self, update: Update, tensors: PendingMessages) -> Packet:
        """Give each logged value a sum of its own, since not all workers may log it."""
        if update.report is not None:
            for name, value in update.report.values.items():
                self._numbers[LOGGED + name] = torch.tensor([value], dtype=torch.float64, device="cpu")
            update = update.model_copy(update={"report": update.report.model_copy(update={"values": {}})})
        masked = dict(tensors)
        while self._numbers and self._terms:
            terms = max(self._terms.values(), key=lambda each: each.committee)
            name, values = self._numbers.popitem()
            if not (values.abs() <= _LARGEST_NUMBER).all():
                self._warn(
                    Expense(f"`{name.removeprefix(LOGGED)}` exceeds {_LARGEST_NUMBER:g}, so the server does not get it")
                )
                continue
            words = add_masks((encode_numbers(values),), name.encode(), terms.holders, self._holder.begin_upload())
            masked[name] = (torch.tensor([terms.committee], device="cpu"), *words)
        return Packet(update, masked)

    def read_notices(self, state: State, tensors: Mapping[str, Message]) -> Collection[int]:
        """Take new terms."""
        self._has_own_weights &= PARAMETERS not in tensors
        if self._pace is None or not state.pace.has_same_rounds(self._pace):
            self._pace = state.pace
            self.forget_steps(max(self._made.values(), default=self._made_before))
            self._terms.clear()
            self._skew = OwnSkew(self._common)
        renewed = []
        for fragment in range(state.pace.fragments):
            if f"{TERMS}{fragment}" in tensors:
                terms = Terms.read(tensors[f"{TERMS}{fragment}"])
                if fragment not in self._terms or self._terms[fragment].number != terms.number:
                    renewed.append(fragment)
                self._terms[fragment] = terms
        if self._last_steps.intersection(renewed):
            self._warn(
                Expense("the last sum has failed, so the model lacks this worker's steps since the round before")
            )
        return renewed

    def note_merge(self, fragment: int, own: Change, update: Update) -> None:
        """Measure the skew for `auto`."""
        self._last_steps.discard(fragment)
        if self._method.pace is None and self._pace is not None and not self._pace.shares_gradients:
            self._skew.add(own)
            if fragment == 0 and (skew := self._skew.end_cycle(update)) is not None:
                self._numbers[SKEW] = torch.tensor([skew], device="cpu")

    def forget_steps(self, made: int) -> None:
        """Let no fragment leave before the next step."""
        self._made_before = made
        self._made.clear()

    def require_public_model(self) -> None:
        """Refuse to send weights that this worker has trained."""
        if self._has_own_weights:
            raise RunError(
                "the server asks for this worker's model, but its optimizer has a state, so that model may show its"
                " data",
                "start it without a checkpoint, or load only weights that the server may read" + OR_UNMASKED,
            )
