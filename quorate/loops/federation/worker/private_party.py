"""A party with `privacy`, whose only messages that depend on its training rows are masked terms with noise.

The key holders open a sum only if all of its terms name the same model. A hash of the weights would not do for that,
since each party runs the optimizer, and processors round differently. So a party takes the server's model exactly after
each round, and hashes that model with each sum that it has got since. A new roll begins with a hash of the
weights themselves, and the server makes these equal if they differ.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from quorate.core.digests import tensor_digest
from quorate.core.errors import RunError
from quorate.loops.federation.member.home import open_ledger
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.federation.parties.worker import PartyWorker
from quorate.loops.federation.preparation.party import RESULTS, require_private_columns
from quorate.loops.federation.trust_settings import FEWEST_SUMMED
from quorate.loops.federation.worker.paid_model import Origin, PaidModel
from quorate.loops.federation.worker.party import FederatedParty, Spending
from quorate.loops.federation.worker.protections import Protections
from quorate.loops.parties.sums import Summed
from quorate.loops.privacy.account import Account
from quorate.loops.privacy.guarantee import DifferentialPrivacy, count_honest
from quorate.loops.privacy.noisy_gradients import Roll
from quorate.loops.privacy.payments import Payments
from quorate.loops.privacy.training import PrivateTraining, require_possible
from quorate.programs.rounds.messages import PARAMETERS, Noise, Standing, Term, Topic, Total

_SEAT_WORDS, _SEAT_BITS = 24, 32  # in which a count marks its parties
_MOST_MISMATCHES = 8  # rolls in a row
_SHOWN_BITS = 3  # of a latecomer's number of people; it is rounded up by at most a quarter


def _digest(model: Mapping[str, Tensor]) -> bytes:
    return hashlib.sha256(b"".join(tensor_digest(model[name]) for name in sorted(model))).digest()


class PrivateParty(FederatedParty):
    """See `FederatedParty` for the further arguments, and `MaskedSums`."""

    def __init__(self, privacy: DifferentialPrivacy, protections: Protections, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._privacy = privacy
        self._protections = protections
        self._history = hashlib.sha256()
        self._weights: Mapping[str, Tensor] = {}  # a copy, after the last sum or merge
        self._computed: tuple[str, Mapping[str, Tensor]] = ("", {})  # the history and weights of the gradients
        self._renamed: dict[str, str] = {}  # the digest that a new roll has given to that history
        self._sums = 0
        self._has_new_sum = False
        self._roll = Total(sequence=0)
        self._mismatches = 0
        self._further_people = 0
        self._connection.on_merge = self._take_common_model

    def prepare(self, invitation: Invitation, stack: ExitStack) -> None:
        """Refuse a script that can't keep the guarantee, and open the ledger."""
        script = self._script
        connection = self._connection
        has_scaler = any(each.is_enabled() for each in self.gradients.sharing.scalers)
        require_possible(script.optimizers, self._team.size, has_scaler)
        require_private_columns(invitation)
        self._ledger = open_ledger(self._privacy, invitation, stack)
        self._protections.ledger = self._ledger
        account = Account(self._ledger.ledger, self._privacy._settings)
        file = account.path.with_name(f"{account.path.name}.model")
        self._paid_model = PaidModel(file, connection.parts.setup.make_templates()[PARAMETERS])
        self._protections.paid_model = self._paid_model
        preparations = len(RESULTS.get(invitation.identity.name, ()))
        trained = list(connection.parts.trained.values())
        self._payments = Payments(self._privacy, self.party, self, account, preparations)
        assert self.validator.noise is not None
        self.validator.noise.payments = self._payments
        self._training = PrivateTraining(self._privacy, self.party, self, self._payments, trained, stack)
        self.party.sampler = self._training

    def start(self, stack: ExitStack) -> None:
        """Also let no model of the server get this party's steps a second time."""
        self._worker.averager.keeps_progress = False
        super().start(stack)

    @property
    def _worker(self) -> PartyWorker:
        assert self._connection.worker is not None
        return self._connection.worker

    def _watch_losses(self, stack: ExitStack) -> None:
        """Do nothing, since a batch's denominator has no noise."""

    def _begin_exchange(self, number: int) -> None:
        reads = self.gradients.reads[number]
        self.gradients.sharing.shared[number] = self._training.share(reads.optimizer, reads.view)

    def exchange(self, number: int, is_scaled: bool) -> None:
        """Also agree on the noise, which depends on the batches of the first step."""
        self._computed = (self.describe_model(), self._weights)
        self._renamed = {}
        self._training.prepare_step()
        super().exchange(number, is_scaled)

    def keep_gradients(self, number: int) -> None:
        """Drop the clipped sum, which has no noise, and refuse a server that asks for local steps."""
        super().keep_gradients(number)
        self._training.end_pass()
        if not self._connection.is_over:
            raise RunError(
                "the server asks for local steps, which would have no noise",
                "run this version of quorate on the server",
            )

    def finish(self) -> None:
        """Say what the run has spent."""
        super().finish()
        self._training.finish()
        if self._connection.is_over:
            self._paid_model.remove()

    def describe_privacy(self) -> Spending:
        """Return what this party has spent."""
        account = self._payments.account
        own = account.ledger.source
        steps = account.ledger.select("step", lambda each: each.training == own.training or each.record == own.record)
        release = min((each.release for each in steps), default=None)
        return Spending(account.compute_epsilon(), account.limit, account.path, self._training.people, release)

    # The plan.

    @property
    def workers(self) -> int:
        """See `Agreements`."""
        return self._connection.settings.workers

    @property
    def has_begun(self) -> bool:
        """See `Agreements`."""
        return self._connection.first_step > 0

    def count_people(self, people: int) -> int:
        """See `Agreements`. Each party sets a bit in the sum, by which it knows after a restart that it was counted."""
        word, bit = divmod(self._connection.number % (_SEAT_WORDS * _SEAT_BITS), _SEAT_BITS)
        seats = [float(1 << bit) if each == word else 0.0 for each in range(_SEAT_WORDS)]
        _, pooled, *seats = self.count("people and seats", [people, *seats]) or (1, people, *seats)
        if not round(seats[word]) >> bit & 1:
            unit = 1 << max(0, people.bit_length() - _SHOWN_BITS)
            self._further_people = -(-people // unit) * unit
        return round(pooled)

    def find_largest(self, name: str, bids: Sequence[float]) -> Sequence[float] | None:
        """See `Agreements`."""
        counted = self.count(name, [0.0], bids)
        largest = bids if counted is None else counted[2:]
        return largest if any(largest) else None

    # The weights.

    def describe_standing(self) -> Standing:
        """See `FederatedParty`."""
        averager = self._worker.averager
        if not averager.training:  # before the first welcome
            return Standing(self._sums, 0, self._payments.can_pay)
        kept = self._paid_model.select(averager.training, averager.state.generation)
        return Standing(self._sums, kept, self._payments.can_pay, version=averager.state.version)

    def make_term(self, worker: PartyWorker, topic: Topic, **fields: Any) -> Term:
        """Add what the server has to know of the steps and of the ledger."""
        own = {"standing": self.describe_standing(), "ledger": self._ledger.make_mark()}
        return super().make_term(worker, topic, **own | fields)

    def end_step(self) -> None:
        """Keep the weights of a paid step, and let the script skip exactly to the step at which the others wait."""
        clock = self._script.clock
        if self._has_new_sum:
            self._has_new_sum = False
            self._keep_weights(clock.time)
        clock.credit = 0.0
        super().end_step()

    def _keep_weights(self, time: int) -> None:
        self._weights = self._connection.parts.read()
        if self._protections.has_own_weights:  # its optimizer has come with a state that may show its data
            return
        averager = self._worker.averager
        origin = Origin(
            training=averager.training,
            generation=averager.state.generation,
            version=averager.state.version,
            step=self._worker.step + 1,
            clock=time,
            sums=self._sums,
        )
        self._paid_model.keep(origin, self._weights[PARAMETERS])

    def _take_common_model(self, worker: PartyWorker) -> None:
        worker.averager.discard_steps()
        self._sums = worker.averager.state.sums
        self._weights = self._connection.parts.read()
        self._history = hashlib.sha256(_digest(self._weights))

    # The roll.

    async def _needs_roll(self, worker: PartyWorker) -> bool:
        await worker.averager.poll(worker.step)  # the server may have said that the roll has ended
        return await super()._needs_roll(worker)

    async def _ask_for_roll(self, worker: PartyWorker) -> Total | None:
        """Skip the step, which nobody has paid for yet, if its gradients are of other weights than the parties'."""
        if worker.averager.changed:
            self._take_common_model(worker)
        history, weights = self._computed
        digest = _digest(self._weights)
        if weights is not self._weights and _digest(weights) != digest:
            return Total(sequence=0, is_skipped=True, clock=self._script.clock.time)
        self._history = hashlib.sha256(digest)
        self._renamed = {history: self.describe_model()}
        standing = self.describe_standing()._replace(model=digest.hex(), further_people=self._further_people)
        answer = await self.ask(worker, self.make_term(worker, "roll", standing=standing), {})
        if answer is None:
            return None
        self._roll = answer[0]
        self._mismatches = self._mismatches + 1 if self._roll.repeats else 0
        if self._mismatches == _MOST_MISMATCHES:
            raise RunError(
                "the parties' weights differ, although all have loaded the server's model",
                "give the model the same buffers and precision at all parties, and start them again",
            )
        if self._roll.repeats:
            worker.averager.discard_steps()
            return None
        return self._roll

    def describe_model(self) -> str:
        """See `MaskedSums`."""
        return self._history.hexdigest()

    def find_roll(self, model: str) -> Roll | None:
        """See `MaskedSums`. A server that names too many parties gets no sum, since the holders demand them all."""
        if not self.count_roll(self._worker) or self._holders is None:
            return None
        payers = self._roll.payers
        if payers < FEWEST_SUMMED:
            self._calls_roll = True
            self._payments.warn_of_end()
            return None
        terms = min(payers, self.workers)
        honest = count_honest(self._privacy._settings.colluding, terms)
        return Roll(payers, terms, honest, self._roll.further_people, self._renamed.get(model, model))

    def add_noisy(self, name: str, numbers: Tensor, words: Tensor | None, entries: int, noise: Noise) -> Summed:
        """See `MaskedSums`."""
        values = torch.zeros(entries, device="cpu") if words is None else words
        summed = self.add(name, numbers, values, 1.0, words is None, False, noise)
        if summed.numbers is not None and summed.values is not None:
            self._history.update(tensor_digest(summed.numbers) + tensor_digest(summed.values))
            self._sums += 1
            self._has_new_sum = True
        return summed
