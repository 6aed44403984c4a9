"""A party with `privacy`, whose only messages that depend on its training rows are masked terms with noise.

The key holders open a sum only if all of its terms name the same model. A hash of the weights would not do for that,
since each party runs the optimizer, and processors round differently. So a party takes the server's model exactly after
each round, and hashes that model with each sum that it has got since.
"""

from __future__ import annotations

import hashlib
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from quorate.core.digests import tensor_digest
from quorate.core.errors import RunError
from quorate.loops.federation.member.home import open_account
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.federation.parties.worker import PartyWorker
from quorate.loops.federation.preparation.party import RESULTS
from quorate.loops.federation.trust_settings import FEWEST_SUMMED, count_honest
from quorate.loops.federation.worker.party import FederatedParty, Spending
from quorate.loops.parties.sums import Summed
from quorate.loops.privacy.guarantee import DifferentialPrivacy
from quorate.loops.privacy.payments import Payments
from quorate.loops.privacy.training import PrivateTraining, require_possible
from quorate.loops.script_warnings import warn_in_script
from quorate.programs.rounds.messages import Noise


class PrivateParty(FederatedParty):
    """See `FederatedParty` for the further arguments, and `MaskedSums`."""

    def __init__(self, privacy: DifferentialPrivacy, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._privacy = privacy
        self._history = hashlib.sha256()
        self._connection.on_merge = self._take_common_model

    def prepare(self, invitation: Invitation, stack: ExitStack) -> None:
        """Refuse a script that can't keep the guarantee, and open the ledger."""
        script = self._script
        connection = self._connection
        has_scaler = any(each.is_enabled() for each in self.gradients.sharing.scalers)
        require_possible(script.optimizers, self._team.size, has_scaler)
        account = open_account(self._privacy, invitation, stack)
        trained = list(connection.parts.trained.values())
        self._payments = Payments(self._privacy, self.party, account)
        assert self.validator.noise is not None
        self.validator.noise.payments = self._payments
        self._training = PrivateTraining(self._privacy, self.party, self, self._payments, trained, stack)
        self.party.sampler = self._training
        if any(each.request.privacy is None for each in RESULTS.get(invitation.identity.name, ())):
            warn_in_script(
                "`prepare_columns` was called without `privacy`, so the means and counts that it has given to all"
                " parties are exact, and epsilon does not cover them; pass the same `privacy` there"
            )

    def _watch_losses(self, stack: ExitStack) -> None:
        """Do nothing, since a batch's denominator has no noise."""

    def _begin_exchange(self, number: int) -> None:
        reads = self.gradients.reads[number]
        self.gradients.sharing.shared[number] = self._training.share(reads.optimizer, reads.view)

    def exchange(self, number: int, is_scaled: bool) -> None:
        """Also agree on the noise, which depends on the batches of the first step."""
        self._training.prepare_step()
        super().exchange(number, is_scaled)

    def keep_gradients(self, number: int) -> None:
        """Drop the gradients, which have no noise, and refuse a server that asks for local steps."""
        super().keep_gradients(number)
        self._training.end_pass()
        self._script.optimizers[number].zero_grad()
        if not self._connection.is_over:
            raise RunError(
                "the server asks for local steps, which would have no noise",
                "run this version of quorate on the server",
            )

    def finish(self) -> None:
        """Say what the run has spent."""
        super().finish()
        self._training.finish()

    def describe_privacy(self) -> Spending:
        """Return what this party has spent."""
        payments = self._payments
        release = None if payments.plan is None else payments.plan.release
        return Spending(payments.account.compute_epsilon(), payments.account.path, self._training.people, release)

    def _take_common_model(self, worker: PartyWorker) -> None:
        worker.averager.discard_steps()
        common = worker.averager.common
        self._history = hashlib.sha256(b"".join(tensor_digest(common[name]) for name in sorted(common)))

    def describe_model(self) -> str:
        """See `MaskedSums`."""
        return self._history.hexdigest()

    def count_terms(self) -> tuple[int, int]:
        """See `MaskedSums`. A server that names too many parties gets no sum, since the holders demand them all."""
        assert self._connection.worker is not None
        parties = self.count_roll(self._connection.worker)
        if not parties or self._holders is None:
            return 0, 0
        terms = max(FEWEST_SUMMED, min(parties, self._connection.settings.workers))
        return terms, count_honest(self._privacy._settings, terms)

    def add_noisy(self, name: str, numbers: Tensor, words: Tensor | None, entries: int, noise: Noise) -> Summed:
        """See `MaskedSums`."""
        values = torch.zeros(entries, device="cpu") if words is None else words
        summed = self.add(name, numbers, values, 1.0, words is None, False, noise)
        if summed.numbers is not None and summed.values is not None:
            self._history.update(tensor_digest(summed.numbers) + tensor_digest(summed.values))
        return summed
