"""A party's payment for the noisy sum of a preparation, which it makes once however often the parties begin again.

A party can't know whether the server has formed a sum that it has sent a term for. So it repeats that very term, which
reveals nothing new if all others repeat theirs. Each party announces a *ticket*, a keyed hash of its sums without
noise, and derives its noise from its secret and all tickets. If one party or its rows change, the noise of all parties
is therefore new, and all pay: the difference of two sums would otherwise have only that party's share of the noise.
"""

from __future__ import annotations

import hmac
import os
from collections.abc import Sequence
from functools import partial

from pydantic import BaseModel, ValidationError

from quorate.core.digests import digest_of_json
from quorate.core.errors import DataError, RunError
from quorate.core.files import quote_path, write_atomically
from quorate.core.keys import KEY_BYTES
from quorate.loops.columns.noisy import compute_with_noise, sum_columns
from quorate.loops.columns.request import Request
from quorate.loops.columns.terms import OwnColumns, Stages
from quorate.loops.privacy.account import Account, choose_preparation_noise
from quorate.loops.privacy.payments import require_small_delta
from quorate.network.frames import Digest
from quorate.privacy.differential.accounting import Release
from quorate.privacy.differential.randomness import Randomness, keyed_stream

_MOST_UNFINISHED = 2  # so that a party that is lost for good can be replaced


class _Receipts(BaseModel):
    """The file beside a ledger, whose lock covers it.

    Args:
        paid: For each sum that the ledger has recorded, the digest of its tickets.
        unfinished: The payments since the last result.
    """

    secret: Digest
    paid: list[Digest] = []
    unfinished: int = 0


class Payer:
    """Pays from an open ledger for the sum over a party's columns, given the person of each row.

    Raises:
        QuorateError: If the file of receipts can't be read or written.
    """

    def __init__(self, account: Account, request: Request, own: OwnColumns, people: Sequence[int]) -> None:
        assert request.privacy is not None
        self._account = account
        self._parties = request.workers
        self._epsilon = request.privacy.epsilon
        self._delta = request.privacy.delta
        self._people = len(set(people))
        self._release = Release(choose_preparation_noise(request.privacy))
        self._compute = partial(compute_with_noise, request, own, people, self._release.noise_multiplier)
        self._path = account.path.with_name(f"{account.path.name}.prepared")
        self._hint = f"to pay for the next preparation anew: rm {quote_path(self._path)}"
        self._receipts = self._read()
        self._secret = bytes.fromhex(self._receipts.secret)
        sums = sum_columns(request, own, people).tolist()
        term = [request.model_dump_json(), self._release.noise_multiplier, own.rows, self._people, sums]
        self.ticket = hmac.digest(self._secret, digest_of_json(term), "sha256").hex()

    def _read(self) -> _Receipts:
        try:
            return _Receipts.model_validate_json(self._path.read_bytes())
        except FileNotFoundError:
            return _Receipts(secret=os.urandom(KEY_BYTES).hex())
        except (OSError, ValidationError):  # whose text would show the secret
            raise DataError(f"`{self._path}` is damaged or can't be read", self._hint) from None

    def _write(self) -> None:
        write_atomically(self._path, self._receipts.model_dump_json().encode(), private=True)

    def begin(self, tickets: Sequence[str]) -> Stages:
        """Return the stages of the sum with all parties' tickets, which pay once they are started.

        Raises:
            QuorateError: If this party can't pay for that sum, or `delta` is too large.
        """
        self._write()  # others will pay for this ticket, so its secret must outlast a restart
        name = digest_of_json(sorted(tickets)).hex()
        if name not in self._receipts.paid:
            require_small_delta(self._delta, self._people)  # the other parties' people are not known yet
            if self._account.limit < self._epsilon:  # all parties' noise follows from the script's
                raise RunError(
                    f"`epsilon` is {self._epsilon:g}, but the ledger `{self._account.path}` has the officer's limit of"
                    f" {self._account.limit:g}, of which this preparation would take too much",
                    f"give all parties epsilon={self._account.limit:g}",
                )
            if self._receipts.unfinished >= _MOST_UNFINISHED:
                raise RunError(
                    f"this party has paid for {self._receipts.unfinished} preparations that were not completed, and"
                    " the parties or their rows have changed again",
                    f"start the same parties with the same rows, which costs nothing; {self._hint}",
                )
            # Columns are of no use without a training, which reserves as much again for its validations.
            if self._account.count_possible(self._release, 2) < 2:
                raise self._account.make_refusal("a preparation and a training")
        return self._compute(partial(self._pay, name))

    def _pay(self, name: str) -> Randomness:
        if name not in self._receipts.paid:
            self._account.charge(self._release, self._parties)
            self._receipts.paid.append(name)
            self._receipts.unfinished += 1
            self._write()
        return keyed_stream(self._secret, "noise", self.ticket, name)

    def note_result(self) -> None:
        """Record that the preparation is completed."""
        self._receipts.unfinished = 0
        self._write()
