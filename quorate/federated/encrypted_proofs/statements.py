"""What a client has to prove in a round. Client and server derive it from the recipe, the request and the seed."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.federated.algorithms import Algorithm
from quorate.federated.encrypted_proofs.receipts import compute_digest, to_tensor
from quorate.federated.local import Local, LocalSettings, LocalWork
from quorate.privacy.encrypted_proofs.network import Network
from quorate.privacy.encrypted_proofs.statement import Statement, count_row_ciphertexts
from quorate.training.training import Training

MOST_CIPHERTEXTS = 512
"""The largest number of ciphertexts of a client's rows, and of an update with its intermediate values."""
LEAST_WEIGHT = 2.0**-12
"""The smallest weight of an update in a sum. Rounding, and the tolerance of its check, grow as it gets lighter."""


def plan_training(algorithm: Algorithm, local: Local, parameters: Tensor) -> LocalWork:
    """Return the local steps of an honest client that receives parameters (d,)."""
    return next(algorithm.client({}, {"parameters": parameters}, local))


def view_round(training: Training, settings: LocalSettings, clients: int, client: int, round: int, rows: int) -> Local:
    """Return a client's view of a round as far as the server knows it: samples are positions in the committed rows."""
    common = training.layout, training.initial(), training.rand
    return Local(client, round, clients, torch.arange(rows), settings, *common, smallest_batch=training.smallest_batch)


def make_statement(
    network: Network,
    algorithm: Algorithm,
    local: Local,
    parameters: Tensor,
    weight: float,
    value_range: float,
) -> Statement:
    """Build the statement that a client has to prove about its training in a round.

    Args:
        parameters: The model (d,) of the request.
        weight: The factor of the client's update in the sum.
    """
    work = plan_training(algorithm, replace(local, shard=torch.arange(local.samples)), parameters)
    batches, settings = tuple(each.indices for each in work.batches), work.optimizer.settings
    return Statement(
        network,
        parameters.double(),
        local.samples,
        batches,
        (float(settings.get("lr", 1e-3)) * work.factor,) * len(batches),
        weight,
        value_range,
        momentum=float(settings.get("momentum", 0)),
        weight_decay=float(settings.get("weight_decay", 0)),
        proximal=work.proximal,
    )


def digest_statement(statement: Statement) -> bytes:
    """Return the digest of a statement's settings and batches.

    A client whose settings or batches differ from the server's would fail its check although it is honest.
    """
    factors = statement.value_range, statement.momentum, statement.weight_decay, statement.proximal
    numbers = torch.tensor([*factors, *statement.learning_rates], dtype=torch.float64)
    return compute_digest(to_tensor(repr(statement.network).encode()), numbers, *statement.batches)


def require_size(statement: Statement) -> None:
    """Reject a statement that would need more than `MOST_CIPHERTEXTS` ciphertexts.

    Raises:
        RecipeError: If it is too large; the hint names the settings that reduce its size.
    """
    if (rows := count_row_ciphertexts(statement.network, statement.rows)) > MOST_CIPHERTEXTS:
        raise RecipeError(
            f"{statement.rows:,} encrypted rows take {rows:,} ciphertexts, but the limit is {MOST_CIPHERTEXTS}",
            "use fewer rows or columns, or `audits` in [program] in place of encrypted proofs",
        )
    _, update, witness = statement.counts
    if update + witness > MOST_CIPHERTEXTS:
        raise RecipeError(
            f"the proof of {len(statement.batches):,} local steps on {statement.rows:,} rows takes {update + witness:,}"
            f" ciphertexts, but the limit is {MOST_CIPHERTEXTS}",
            "a larger `batch` and `epochs = 1` in [program], or a smaller model",
        )
