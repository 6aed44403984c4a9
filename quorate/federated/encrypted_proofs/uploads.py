"""A client's side of encrypted proofs: its uploads, and the shapes of all messages.

An upload consists of a signed receipt, the encrypted update, the encrypted intermediate values, and, until the server
has them, the encrypted rows.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import cast

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.keys import KEY_BYTES, SIGNATURE_BYTES
from quorate.core.messages import Message, Ragged
from quorate.core.registry import component_name
from quorate.federated import InMemoryReply, Request
from quorate.federated.encrypted_proofs import key_holder
from quorate.federated.encrypted_proofs.key_holder import KEYS
from quorate.federated.encrypted_proofs.receipts import RECEIPT_BYTES, Receipt, compute_digest
from quorate.federated.encrypted_proofs.statements import (
    LEAST_WEIGHT,
    MOST_CIPHERTEXTS,
    digest_statement,
    make_statement,
    plan_training,
    require_size,
)
from quorate.federated.lazy_updates import materialize_tensor
from quorate.federated.local import Local, train
from quorate.federated.protected_updates import NAME, UNIT, WEIGHT, ProtectedUpdates
from quorate.privacy.encrypted_proofs.ckks import CIPHERTEXT, PUBLIC_KEYS, count_blocks
from quorate.privacy.encrypted_proofs.key_holder import make_empty_query
from quorate.privacy.encrypted_proofs.network import Network, describe_network
from quorate.privacy.encrypted_proofs.prover import compute_witness, encrypt_proof, encrypt_rows
from quorate.privacy.encrypted_proofs.statement import Statement
from quorate.privacy.secure_aggregation import MEMBERS, VERDICTS, Participant, Refused
from quorate.privacy.secure_aggregation.encrypted_proofs import EncryptedProofs

COMMITTED = "rows_committed"
"""The name of a training request's mask (clients,) of the clients whose rows the server has."""
MOST_QUERIES = 16
"""The number of queries in one request to the key holder."""
_TABLE, _UPLOADS = "digest of the committed rows", "number of signed uploads"
_ROUNDING = 1e-5  # by which a simulated attacker's update may differ from the honest one without being forged
_DEVIATION = 1e-3  # largest difference between an entry of the proven update and that of PyTorch


@dataclass(frozen=True)
class ProvenUpdates(ProtectedUpdates):
    """Encrypts updates with a proof of their training.

    Args:
        rounds: The recipe's number of rounds, which limits the uploads of a client.
    """

    rounds: int = 0

    @property
    def proofs(self) -> EncryptedProofs:
        """The settings of the protocol."""
        return cast(EncryptedProofs, self.protocol)

    @cached_property
    def network(self) -> Network:
        """The task's model and loss."""
        return describe_network(self.training.task)

    @property
    def most_uploads(self) -> int:
        """The maximum number of uploads that a client signs in a run, and for which the key holder gives verdicts."""
        return self.rounds + self.proofs.repeats

    @cached_property
    def update_ciphertexts(self) -> int:
        """The number of ciphertexts of an update."""
        return count_blocks(self.network.size + 1)  # the loss follows the parameters

    def make_statement(self, local: Local, parameters: Tensor, weight: float) -> Statement:
        """Build the statement a client must prove, given its starting parameters (d,) and weight in the sum."""
        return make_statement(self.network, self.algorithm, local, parameters, weight, self.settings.value_range)

    @cached_property
    def announcement(self) -> Mapping[str, Message]:
        """The schema of a training request's protocol data: public keys, and a commitment flag per client."""
        return {**self.reply_like("keys"), COMMITTED: (torch.empty(self.clients, dtype=torch.uint8),)}

    def request_like(self, kind: str) -> Mapping[str, Message]:
        """Return the schema (dtypes and shapes) of a protocol request of the given kind."""
        if kind == VERDICTS:
            queries = (
                _meta_tensor(MOST_QUERIES, *each.shape, dtype=each.dtype)
                for each in make_empty_query(self.network.size)
            )
            return {"queries": Ragged((_meta_tensor(MOST_QUERIES, RECEIPT_BYTES, dtype=torch.uint8), *queries))}
        if kind == "sum":
            seconds = _meta_tensor(self.clients, self.update_ciphertexts, *CIPHERTEXT[1:])
            return {"uploads": Ragged((_meta_tensor(self.clients, RECEIPT_BYTES, dtype=torch.uint8), seconds))}
        return super().request_like(kind) if kind == MEMBERS else {}

    def reply_like(self, kind: str) -> Mapping[str, Message]:
        """Return the schema (dtypes and shapes) of the reply to a request of the given kind."""
        if kind == "train":
            counts = self.update_ciphertexts, MOST_CIPHERTEXTS, MOST_CIPHERTEXTS
            ciphertexts = (_meta_tensor(count, *CIPHERTEXT) for count in counts)
            return {NAME: Ragged((_meta_tensor(RECEIPT_BYTES, dtype=torch.uint8), *ciphertexts))}
        if kind == "keys":
            return {KEYS: (_meta_tensor(*PUBLIC_KEYS), _meta_tensor(KEY_BYTES + SIGNATURE_BYTES, dtype=torch.uint8))}
        if kind == VERDICTS:
            return {"verdicts": Ragged((_meta_tensor(MOST_QUERIES),))}
        if kind == "sum":
            return {"opening": (_meta_tensor(self.update_ciphertexts, *CIPHERTEXT[1:]),)}
        return super().reply_like(kind) if kind == MEMBERS else {}

    def make_upload(
        self, update: Tensor, numbers: Mapping[str, float], request: Request, local: Local, own: Participant
    ) -> tuple[dict[str, Message], dict[str, float]]:
        """Return what a client uploads, and the numbers of its reply without its loss.

        Args:
            update: The result (d,) of its ordinary training: the parameters before minus those after.
            numbers: The numbers of its reply, with its loss.

        Raises:
            QuorateError: If the request would not protect the client, its rows have changed, a value is out of range,
                or the proven training differs from the ordinary one.
        """
        keys, parameters = request.tensors[KEYS][0], request.tensors["parameters"][0]
        digest = key_holder.accept_keys(request.tensors[KEYS], self.proofs.key_holder, own)
        weight, data = self._relative_weight(numbers, request), self.training.task.train
        if weight < LEAST_WEIGHT:
            raise Refused(
                f"this client has {local.samples} rows, less than 1/{1 / LEAST_WEIGHT:g} of the unit of the sum, which"
                " follows the largest client: its update would not be precise enough",
                "leave out such clients by `require = {samples = ...}` in [program]",
            )._declare_public(
                "this client has too few rows for the unit of the sum, which follows the largest client",
                remedy="leave out such clients by `require = {samples = ...}` in [program]",
            )
        statement = self.make_statement(local, parameters, weight)
        require_size(statement)
        table = self.network._read_table(data, local.shard)
        _commit_to_rows(table, own)
        witness, adversary = compute_witness(statement, table), self.uplink.adversary
        if adversary is not None and own.number in adversary.byzantine(local.round, local.clients):
            if component_name(adversary.attack) == "crash" and materialize_tensor(update).isnan().all():
                raise RunError(
                    "this client sends nothing, as the attack `crash` demands", "leave out [attack]"
                )._declare_public()
            work = plan_training(self.algorithm, local, parameters)
            honest = parameters - train(self.training.gradient, local.layout, work).parameters
            if not torch.allclose(materialize_tensor(update), honest, rtol=0, atol=_ROUNDING):
                witness = replace(witness, update=-materialize_tensor(update).double())
        elif not witness.is_near_kink and not (witness.update + materialize_tensor(update)).abs().max() <= _DEVIATION:
            raise RunError(
                f"the update that encrypted proofs compute differs from PyTorch's by more than {_DEVIATION:g}: model or"
                " loss do more than the proof describes, or the training is unstable",
                "a lower `lr` in [optimizer], or `audits` in [program] in place of encrypted proofs",
            )._declare_public(remedy="lower `lr` in [optimizer]")
        proof = encrypt_proof(statement, witness, numbers["loss"], keys)
        is_committed = bool(request.tensors[COMMITTED][0][own.number])
        rows = torch.empty(0, *CIPHERTEXT, dtype=torch.int64) if is_committed else encrypt_rows(table, keys)
        self._count_upload(own)
        digests = (
            digest_model(request),
            digest_statement(statement),
            *digest_upload(proof.update, proof.witness, rows),
        )
        receipt = Receipt(own.number, request.round, len(table), weight, digest, *digests).sign(own.signer)
        return {NAME: Ragged((receipt, proof.update, proof.witness, rows))}, {**numbers, "loss": 0.0, WEIGHT: weight}

    def _count_upload(self, own: Participant) -> None:
        """Record that a client signs another upload; raise `Refused` if it has signed too many."""
        count = int(own.vault.read(_UPLOADS) or b"0")
        if count >= self.most_uploads:
            raise Refused(
                f"this client has signed {count} uploads, for {self.rounds} `rounds` and {self.proofs.repeats}"
                " `repeats`; each one lets the server learn a bit",
                "begin a new run, with more `repeats` in `secure_aggregation` if requests are often repeated",
            )
        own.vault.write(_UPLOADS, str(count + 1).encode())

    def reply(self, request: Request, own: Participant) -> InMemoryReply:
        """Answer a protocol request; only the key holder publishes keys, gives verdicts and opens sums."""
        if request.kind == MEMBERS:
            return super().reply(request, own)
        if own.number != self.proofs.key_holder:
            raise Refused(f"the recipe's key holder is client {self.proofs.key_holder}, not client {own.number}")
        numbers = {"samples": 0.0, "steps": 0.0, "loss": 0.0}
        if request.kind == "keys":
            messages = key_holder.publish_keys(own)
        elif request.kind == VERDICTS:
            messages, numbers[VERDICTS] = key_holder.answer_queries(request.tensors["queries"], self.most_uploads, own)
        elif request.kind == "sum":
            messages = key_holder.open_sum(request.tensors["uploads"], own)
        else:
            raise Refused(f"encrypted proofs have no request of the kind `{request.kind}`")
        return InMemoryReply(own.number, request.round, messages, numbers, request.kind)


def digest_model(request: Request) -> bytes:
    """Return the field `model` of a receipt, which all uploads of a sum must share.

    With another unit of weights or factor of the learning rate for each client, a server could make all updates of a
    sum but one vanish.
    """
    numbers = torch.tensor([request.numbers[UNIT], request.numbers.get("factor", 1.0)], dtype=torch.float64)
    return compute_digest(request.tensors["parameters"][0], numbers)


def digest_upload(update: Tensor, witness: Tensor, rows: Tensor) -> tuple[bytes, bytes, bytes]:
    """Return the fields `table`, `proof` and `seconds` of an upload's receipt."""
    return compute_digest(rows), compute_digest(update, witness), compute_digest(update[:, 1])


def _commit_to_rows(table: Tensor, own: Participant) -> None:
    """Store the digest of a client's rows on first use, and raise `Refused` if they change.

    A change would look like forgery.
    """
    digest, known = compute_digest(table), own.vault.read(_TABLE)
    if known is None:
        own.vault.write(_TABLE, digest)
    elif known != digest:
        raise Refused(
            "this client's rows are not those to which it has committed in this run",
            "restore its data, or begin a new run",
        )


def _meta_tensor(*shape: int, dtype: torch.dtype = torch.int64) -> Tensor:
    return torch.empty(shape, dtype=dtype, device="meta")
