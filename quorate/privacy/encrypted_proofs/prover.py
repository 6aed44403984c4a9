"""The client's side of encrypted proofs: it encrypts its rows once, and its update with a witness in each round.

A client reports an error's problem to its server, but not the hint. So only hints may hold values that depend on the
rows.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.privacy.encrypted_proofs.circuit import MAX_LOGIT, Circuit, arrange_columns, flatten_all
from quorate.privacy.encrypted_proofs.ckks import (
    GRID,
    NOISE,
    ROUNDING,
    ROWS_KEY,
    SLOTS,
    UPDATES_KEY,
    encrypt,
    split_blocks,
)
from quorate.privacy.encrypted_proofs.statement import (
    MAX_LOSS,
    MAX_TABLE_RMS,
    Proof,
    Statement,
    add_loss,
    draw_zeros,
    run_training,
)
from quorate.privacy.encrypted_proofs.verifier import compute_tolerance

_MARGIN = 10  # standard deviations of an honest check that must fit into the tolerance
_LEAST_STEPS = 4  # over which noise is estimated; in a single step, the coefficients of a large value may cancel
_SCALE_HINT = "standardise the columns and the target, or lower the learning rate"


@dataclass(frozen=True)
class Witness:
    """The plaintext values of a proof: the update and all factors of its computation.

    Args:
        update: The new minus the old parameters (d,) in float64, without the client's weight.
        left: The left factors of all multiplications.
        right: Their right factors.
        table_factors: The values by which the whole table is multiplied.
        is_near_kink: Whether an input of ReLU or of the hinge was so close to 0 that training in float32 may have used
            the other derivative.
    """

    update: Tensor
    left: Tensor
    right: Tensor
    table_factors: Tensor
    is_near_kink: bool = False


def require_table(table: Tensor) -> None:
    """Reject a table from `Network.encode_rows` whose entries are too large for an honest proof to pass.

    Raises:
        DataError: if its entries are too large, or not finite.
    """
    if not (size := float(table.square().mean().sqrt())) <= MAX_TABLE_RMS:
        raise DataError(
            f"encrypted proofs need rows whose entries have a root mean square of at most {MAX_TABLE_RMS:g}",
            f"these have {size:.3g}: standardise the columns and the target, as the task `table` does",
        )._declare_public(remedy="standardise the columns and the target")


def encrypt_rows(table: Tensor, public_keys: Tensor) -> Tensor:
    """Return the ciphertexts of a table as `Network.encode_rows` returns it.

    Raises:
        DataError: if its entries are too large.
    """
    require_table(table)
    return encrypt(split_blocks(arrange_columns(table)), public_keys, ROWS_KEY)


def compute_witness(statement: Statement, table: Tensor) -> Witness:
    """Train on plain rows in float64, and return the update with all intermediate values.

    Raises:
        DataError: if values are so large that the check might fail, or the model would differ from the task's. An
            honest client then sends nothing, instead of being taken for a forger.
    """
    require_table(table)
    generator = torch.Generator().manual_seed(0)
    circuit, update = _run_plain_check(statement, table, generator)
    if not (largest := float(update.abs().max())) <= statement.value_range:
        raise DataError(
            f"an entry of the update is too large: `value_range` is {statement.value_range:g}",
            f"it is {largest:.3g}: lower the learning rate, or raise `value_range` in [privacy]",
        )._declare_public(remedy="lower the learning rate, or raise `value_range` in [privacy]")
    if circuit.largest_logit > MAX_LOGIT:
        raise DataError(
            f"encrypted proofs support logits up to {MAX_LOGIT:g}", f"one is {circuit.largest_logit:.3g}: {_SCALE_HINT}"
        )._declare_public(remedy=_SCALE_HINT)
    of_empty_slots = NOISE * math.sqrt(2 * SLOTS * sum(statement.counts))
    noise = _estimate_noise(circuit)
    for _ in range((_LEAST_STEPS - 1) // max(1, len(statement.batches))):
        noise = max(noise, _estimate_noise(_run_plain_check(statement, table, generator)[0]))
    if not _MARGIN * math.hypot(noise, of_empty_slots) <= compute_tolerance(statement):
        raise DataError(
            "the values of this training run are too large for the precision of encrypted proofs",
            f"use fewer local steps (`epochs` and `batch` in [program]) or less `momentum`, {_SCALE_HINT}",
        )._declare_public(remedy=f"use fewer local steps, {_SCALE_HINT}")
    left, right = _collect_factors(circuit)
    table_factors = flatten_all([each.factor for each in circuit.table_products])
    return Witness(update, left, right, table_factors, circuit.is_near_kink)


def encrypt_proof(statement: Statement, witness: Witness, loss: float, public_keys: Tensor) -> Proof:
    """Encrypt the weighted update, the weighted loss, and the witness. A loss beyond `MAX_LOSS` is clipped."""
    fraction = 1.0 if math.isnan(loss) else max(-1.0, min(1.0, loss / MAX_LOSS))
    with torch.inference_mode(False), torch.enable_grad():
        circuit = Circuit(torch.zeros(1, 1, dtype=torch.float64), draw_zeros, has_values=True)
        values = torch.cat([statement.weight * witness.update, add_loss(circuit, statement.weight * fraction).detach()])
    # Only forged updates are beyond this limit; they must remain encodable to be found by the check.
    values = values.nan_to_num(0.0).clamp(-(2.0**64), 2.0**64)
    left, right = _collect_factors(circuit)
    factors = torch.cat([witness.left, left]), torch.cat([witness.right, right]), witness.table_factors
    return Proof(
        encrypt(split_blocks((values / GRID).round() * GRID), public_keys, UPDATES_KEY),
        encrypt(torch.cat([split_blocks(each) for each in factors]), public_keys, ROWS_KEY),
    )


def _run_plain_check(statement: Statement, table: Tensor, generator: torch.Generator) -> tuple[Circuit, Tensor]:
    """Run the training circuit on plaintext with random check coefficients; return the circuit and the update (d,)."""
    with torch.inference_mode(False), torch.enable_grad():
        circuit = Circuit(table, lambda shape: torch.randn(shape, generator=generator), has_values=True)
        update = run_training(circuit, statement).detach()
        circuit.total.backward()
    return circuit, update


def _collect_factors(circuit: Circuit) -> tuple[Tensor, Tensor]:
    """Return the left and the right factors of all of a circuit's multiplications, as two flat tensors."""
    products = circuit.products
    return flatten_all([each.left for each in products]), flatten_all([each.right for each in products])


def _estimate_noise(circuit: Circuit) -> float:
    """Estimate the standard deviation of an honest check's result.

    The estimate leaves out the tests of unused slots and imaginary parts.

    It comes from each value's encryption noise times the check's derivative with respect to it, and from the rounding
    of each product's coefficient times that product.
    """
    collect, products = circuit.collect_coefficients, circuit.products
    left, right = _collect_factors(circuit)
    of_products = collect([each.product for each in products])
    columns = circuit.columns.detach()
    of_columns = collect([circuit.columns]).view_as(columns) + 2 * collect([circuit.squares]) * columns
    derivatives = [
        collect([each.left for each in products]) + of_products * right,
        collect([each.right for each in products]) + of_products * left,
    ]
    for factor, product in circuit.table_products:
        coefficients = collect([product]).view_as(columns)
        of_columns += coefficients * factor.detach()[: columns.shape[1]]
        derivatives += [collect([factor]), (coefficients * columns).sum(0)]
    multiplied = flatten_all([*(each.product for each in products), *(each.product for each in circuit.table_products)])
    return math.hypot(
        NOISE * float(flatten_all([*derivatives, of_columns]).norm()), ROUNDING * float(multiplied.norm())
    )
