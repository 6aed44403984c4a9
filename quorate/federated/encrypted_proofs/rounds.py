"""The server's side of encrypted proofs: it stores the clients' rows, checks their uploads, and sums those that pass.

An upload is accepted when it arrives, and checked when the round has enough of them, because the key holder is a client
that trains, too. Keys, rows and verdicts are notes of the server, which survive a crash.
"""

from __future__ import annotations

import json
import math
from base64 import b64decode, b64encode
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from statistics import median_low
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import DataError, RecipeError, RunError
from quorate.core.messages import Message, Ragged
from quorate.federated import NoClientsLeft, Reply, Request, Server
from quorate.federated.client import uplink_context
from quorate.federated.encrypted_proofs import FORGED
from quorate.federated.encrypted_proofs.key_holder import KEYS, Verdict
from quorate.federated.encrypted_proofs.receipts import Receipt, compute_digest, read_receipt, to_bytes, to_tensor
from quorate.federated.encrypted_proofs.statements import LEAST_WEIGHT, digest_statement, require_size, view_round
from quorate.federated.encrypted_proofs.uploads import (
    COMMITTED,
    MOST_QUERIES,
    ProvenUpdates,
    digest_model,
    digest_upload,
)
from quorate.federated.protected_updates import NAME, UNIT, WEIGHT, ProtectedUpdates, Revealed
from quorate.federated.round_settings import RoundSettings
from quorate.federated.secure_rounds import SecureRounds
from quorate.federated.weight_unit import WeightUnit
from quorate.privacy.encrypted_proofs.ckks import CIPHERTEXT, PUBLIC_KEYS, SLOTS, load_context
from quorate.privacy.encrypted_proofs.statement import Proof, Statement
from quorate.privacy.encrypted_proofs.verifier import add_updates, compute_tolerance, decode_sum, make_query
from quorate.privacy.secure_aggregation import VERDICTS, NotRecoverable, Phase

_KEYS, _COMMITMENTS, _CHECKS = "public keys of proofs", "commitments to rows", "checks of proofs"
_ATTEMPTS = 10  # requests to a key holder that fails or disconnects
_NOT_ANSWERED = {
    Verdict.NOT_SIGNED: "the key holder does not accept its signature",
    Verdict.TOO_MANY: "the key holder has answered for too many uploads of this client",
}


class Commitment(NamedTuple):
    """A client's commitment to its rows.

    Args:
        round: The round whose upload contained the rows.
        rows: The number of rows.
        digest: The digest of their ciphertexts, which the client has signed.
    """

    round: int
    rows: int
    digest: str


class Rejection(NamedTuple):
    """An accepted reply that must not be part of the sum.

    Args:
        why: The reason.
        is_forged: Whether its client is excluded from the run.
    """

    reply: Reply
    why: str
    is_forged: bool


class _BoundedUnit(WeightUnit):
    """A weight unit that no single client can inflate until most other clients' weights are too small for a proof.

    The bound is needed because a client can report any number of rows until it has committed to them.
    """

    _most_samples = math.inf

    def _choose(self, selected: Collection[int]) -> float:
        """Compute the weight unit, ignoring reported sample counts that are far above the median."""
        reported = [self._server.facts(client).get("samples", 0.0) for client in range(self._server.size)]
        self._most_samples = median_low([each for each in reported if each] or [math.inf]) / (2 * LEAST_WEIGHT)
        return super()._choose(selected)

    def _samples(self, client: int) -> float:
        """Return a client's reported number of samples, or 0 if it is too far above the median to be counted."""
        samples = super()._samples(client)
        return samples if samples <= self._most_samples else 0.0


class ProvenRounds(SecureRounds):
    """Checks encrypted uploads with the key holder, and reveals their sum; see `SecureRounds`."""

    def __init__(
        self,
        server: Server,
        updates: ProtectedUpdates,
        settings: RoundSettings,
        most: int,
        accept: Callable[[Reply], bool],
    ) -> None:
        """Set up secure-aggregation rounds that check each upload's encrypted proof with the key holder."""
        assert isinstance(updates, ProvenUpdates)
        super().__init__(server, updates, settings, most, False, accept)
        self._updates, self._local, self._holder = updates, settings.local, updates.proofs.key_holder
        self.unit = _BoundedUnit(server, updates, mixes_rounds=False)
        self._keys_message: Message | None = None
        self._round_request = Request(-1, {})
        self._statements: dict[str, Statement] = {}  # of the round, by the name of the upload
        self._metrics: dict[str, float] = {}

    def begin(self, request: Request) -> None:
        """Begin the round of a training request."""
        self._round_request, self._statements = request, {}

    async def prepare(self, round: int, clients: Sequence[int]) -> Sequence[int]:
        """Fetch the public keys from the key holder, unless the server already has them."""
        await self._distribute_key_cards(round)
        if self._keys_message is None:
            if self._server.noted(_KEYS) is None:
                keys = (await self._ask_key_holder("keys", {}, round))[KEYS]
                self._server.note(_KEYS, json.dumps([_to_base64(each) for each in keys]))
            public, card = json.loads(self._server.noted(_KEYS) or "")
            self._keys_message = _from_base64(public).view(PUBLIC_KEYS), to_tensor(b64decode(card))
        return clients

    def request(self, request: Request, clients: Collection[int] = ()) -> Request:
        """Return a training request with the public keys, which asks new clients for their rows."""
        assert self._keys_message is not None
        committed = torch.zeros(self._server.size, dtype=torch.uint8)
        committed[[client for client, each in self._read_commitments().items() if each.round < request.round]] = 1
        self._announcement = {KEYS: self._keys_message, COMMITTED: (committed,)}
        return super().request(request, clients)

    def admit(self, reply: Reply) -> str | None:
        """Return why a well-formed reply can't be accepted, or store the client's first rows and return None."""
        if self._keys_message is None or reply.round != self._round_request.round:
            return "it answers no request of the current round"
        signed, update, witness, rows = reply.message(NAME)
        try:
            receipt = read_receipt(signed)
            expected = reply.client, reply.round, reply.numbers["samples"], reply.numbers[WEIGHT]
            if (receipt.client, receipt.round, receipt.rows, receipt.weight) != expected:
                return "its receipt names another client, round, number of rows or weight than its reply"
            numbers = {**self._round_request.numbers, UNIT: self.unit.fix(reply.round)}
            digests = compute_digest(self._keys_message[0]), digest_model(replace(self._round_request, numbers=numbers))
            if (receipt.keys, receipt.model) != digests:
                return "its receipt names other keys or parameters than its request"
            if (receipt.table, receipt.proof, receipt.seconds) != digest_upload(update, witness, rows):
                return "its ciphertexts are not those that it has signed"
            commitments = self._read_commitments()
            if (problem := _compare_rows(commitments.get(reply.client), receipt, rows)) is not None:
                return problem
            statement = self._make_statement(receipt)
            if receipt.statement != digest_statement(statement):
                return (
                    "it proves a different training procedure than the server's: compare the recipes, `l2`, and"
                    " versions of torch"
                )
            require_size(statement)
            counts, expected_counts = (len(rows) or statement.counts.rows, len(update), len(witness)), statement.counts
            if counts != expected_counts:
                return f"it has {counts} ciphertexts of rows, update and witness, not {tuple(expected_counts)}"
            for ciphertext in update:  # raises DataError for residues out of range; it may be summed without a check
                load_context().to_ciphertext(ciphertext)
        except (DataError, RecipeError) as error:
            return error.problem
        if reply.client not in commitments:
            self._server.note(f"rows of client {reply.client}", _to_base64(rows))
            commitments[reply.client] = Commitment(reply.round, receipt.rows, receipt.table.hex())
            self._server.note(_COMMITMENTS, json.dumps(commitments))
        return None

    async def check(self, replies: Sequence[Reply]) -> list[Rejection]:
        """Check the proofs of a random sample of the round's accepted replies, and return the rejections.

        Raises:
            RunError: If the key holder does not answer, or has forged its own upload.
        """
        server, round = self._server, self._round_request.round
        noted = json.loads(server.noted(_CHECKS) or "{}")
        known: dict[str, int | None] = noted["verdicts"] if noted.get("round") == round else {}
        uploads = [(each, read_receipt(each.message(NAME)[0])) for each in sorted(replies, key=lambda r: r.client)]
        new = [(reply, receipt) for reply, receipt in uploads if receipt.name not in known]
        known |= {receipt.name: None for reply, receipt in new if not self._is_drawn(reply)}
        drawn = [(reply, receipt) for reply, receipt in new if receipt.name not in known]
        for start in range(0, len(drawn), MOST_QUERIES):
            known |= await self._obtain_verdicts(drawn[start : start + MOST_QUERIES])
        server.note(_CHECKS, json.dumps({"round": round, "verdicts": known}))
        self._metrics = {"checked": float(sum(each in (Verdict.FORGED, Verdict.PASSED) for each in known.values()))}
        passed = [receipt for _, receipt in uploads if known[receipt.name] == Verdict.PASSED]
        if passed:
            tolerances = (compute_tolerance(self._make_statement(each)) / each.weight for each in passed)
            self._metrics["proof_tolerance"] = max(tolerances)
        rejections = list[Rejection]()
        for reply, receipt in uploads:
            verdict = known[receipt.name]
            if verdict == Verdict.FORGED and reply.client == self._holder:
                raise RunError(
                    f"the upload of client {reply.client} is forged, but the run can't go on without this key holder",
                    "begin a new run, with a `key_holder` that you trust in `secure_aggregation`",
                )
            if verdict == Verdict.FORGED:
                rejections.append(Rejection(reply, FORGED, True))
            elif verdict is not None and verdict != Verdict.PASSED:
                rejections.append(Rejection(reply, _NOT_ANSWERED[Verdict(verdict)], False))
        return rejections

    def require_clients(self, excluded: Collection[int]) -> None:
        """End the run if too few clients remain for a sum once the `excluded` ones are removed.

        Raises:
            NoClientsLeft: If fewer than `min_clients` remain.
        """
        left, least = self._server.size - len(excluded), self._updates.settings.min_clients
        if left < least:
            named = ", ".join(f"client {client}" for client in sorted(excluded))
            raise NoClientsLeft(
                f"round {self._round_request.round + 1}: only {left} of {self._server.size} clients are left, and"
                f" `min_clients` is {least}; excluded after a failed proof: {named}",
                "begin a new run with more `workers`, or with a lower `min_clients` in [privacy]",
            )

    def take_metrics(self) -> dict[str, float]:
        """Return the round's number of `checked` uploads, and the largest `proof_tolerance` of those that passed."""
        metrics, self._metrics = self._metrics, {}
        return metrics

    async def reveal(self, round: int, replies: Sequence[Reply], discounts: Sequence[float] | None = None) -> Revealed:
        """Return the weighted mean of the updates that `check` has not rejected.

        Raises:
            NotRecoverable: If the key holder refuses the sum, or the sum can't be decoded.
            RunError: If the key holder does not answer.
        """
        self._last = None
        self._note_sum(round, replies)
        self._require_enough(len(replies), {})
        uploads = [each.message(NAME) for each in replies]
        request = Ragged((torch.stack([each[0] for each in uploads]), torch.stack([each[1][:, 1] for each in uploads])))
        (opening,) = (await self._ask_key_holder("sum", {"uploads": request}, round))["opening"]
        like, counts = self._parameters, [each.numbers[WEIGHT] for each in replies]
        try:
            total, loss = decode_sum(add_updates([each[1] for each in uploads]), opening, len(like))
        except DataError as error:
            raise NotRecoverable(f"the sum can't be decoded: {error.problem}", "share = 1.0") from error
        weight = sum(counts)
        at = uplink_context(self._updates.training, self._server.size, "update", replies[0].client, round)
        mean = self._updates.uplink.decode(((total / -weight).to(like.dtype),), like, at)
        return Revealed({"update": mean}, float(loss) / weight, math.nan, counts, weight, {})

    @property
    def _parameters(self) -> Tensor:
        """The model parameters (d,) that were broadcast in the current round."""
        return self._round_request.tensors["parameters"][0]

    def _is_drawn(self, reply: Reply) -> bool:
        """Return whether a reply is randomly selected to have its proof checked."""
        generator = self._server.secret().fold("proof", reply.round, reply.client).generator()
        return float(torch.rand((), generator=generator, dtype=torch.float64)) < self._updates.proofs.share

    def _make_statement(self, receipt: Receipt) -> Statement:
        """Build and cache the statement about local training that a receipt's upload must prove."""
        if receipt.name not in self._statements:
            updates, size = self._updates, self._server.size
            local = view_round(updates.training, self._local, size, receipt.client, receipt.round, receipt.rows)
            local = replace(local, numbers=self._round_request.numbers)
            self._statements[receipt.name] = updates.make_statement(local, self._parameters, receipt.weight)
        return self._statements[receipt.name]

    def _read_commitments(self) -> dict[int, Commitment]:
        """Load the clients' commitments to their rows from the server's durable notes, by client."""
        noted = json.loads(self._server.noted(_COMMITMENTS) or "{}")
        return {int(client): Commitment(*each) for client, each in noted.items()}

    async def _obtain_verdicts(self, uploads: Sequence[tuple[Reply, Receipt]]) -> dict[str, int]:
        """Ask the key holder for verdicts, and return them by upload name; malformed ciphertexts count as forged."""
        assert self._keys_message is not None
        verdicts, queries = dict[str, int](), dict[str, Message]()
        for reply, receipt in uploads:
            signed, update, witness, _ = reply.message(NAME)
            rows = _from_base64(self._server.noted(f"rows of client {reply.client}") or "").view(-1, *CIPHERTEXT)
            statement = self._make_statement(receipt)
            try:
                query = make_query(statement, rows, Proof(update, witness), self._keys_message[0])
                queries[receipt.name] = signed, *query
            except DataError:
                verdicts[receipt.name] = Verdict.FORGED
        if not queries:
            return verdicts
        request = Ragged(torch.stack(each) for each in zip(*queries.values(), strict=True))
        reply_tensors = await self._ask_key_holder(VERDICTS, {"queries": request}, self._round_request.round)
        answers = reply_tensors["verdicts"][0].tolist()
        if len(answers) != len(queries) or not set(answers) <= set(Verdict):
            raise RunError(
                f"the key holder, client {self._holder}, sends invalid verdicts",
                "install the server's version of quorate there; `quorate resume` continues the run",
            )
        return verdicts | dict(zip(queries, answers, strict=True))

    async def _ask_key_holder(self, kind: str, request: Mapping[str, Message], round: int) -> Mapping[str, Message]:
        """Send a request to the key holder and return its reply, retrying for up to `patience` seconds.

        Raises:
            NoClientsLeft: If the key holder does not reply.
        """
        until = self._server.now() + self._patience
        self._reasons.clear()
        for _ in range(_ATTEMPTS):
            await self._distribute_key_cards(round)
            replies = await self._run_phase(Phase(kind, {self._holder: request}, patient=True), round)
            if self._holder in replies:
                return replies[self._holder]
            if self._server.now() >= until:
                break
        why = self._reasons[-1] if self._reasons else f"it was absent for {self._patience:g} seconds"
        raise NoClientsLeft(
            f"round {round + 1} needs the key holder, client {self._holder}, which has not answered: {why}",
            "start it with its own folder, or raise `patience`; `quorate resume` continues the run",
        )


def _compare_rows(commitment: Commitment | None, receipt: Receipt, rows: Tensor) -> str | None:
    """Check an upload's rows against the client's commitment; return the problem, or None if there is none."""
    if commitment is None:
        # Each row takes a slot at least; this bounds the statement before it is made.
        fits = 0 < receipt.rows <= len(rows) * SLOTS
        return None if fits else f"its first upload does not hold {receipt.rows} encrypted rows"
    if receipt.rows != commitment.rows:
        return f"it has committed to {commitment.rows} rows, and now reports {receipt.rows}"
    # A repeated request of the first round asks for the rows again; the proof is checked against the first ones.
    if len(rows) and receipt.round > commitment.round and receipt.table.hex() != commitment.digest:
        return f"it sends other rows than those to which it has committed in round {commitment.round + 1}"
    return None


def _to_base64(tensor: Tensor) -> str:
    return b64encode(to_bytes(tensor)).decode()


def _from_base64(text: str) -> Tensor:
    """Decode base64 text into an int64 tensor (n,)."""
    return to_tensor(b64decode(text), torch.int64)
