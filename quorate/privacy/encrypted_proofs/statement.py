"""What a client proves in a round: that its update is the result of local SGD on its committed rows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.privacy.encrypted_proofs.circuit import Circuit, pad_rows
from quorate.privacy.encrypted_proofs.ckks import SLOTS, count_blocks
from quorate.privacy.encrypted_proofs.gradients import compute_gradient
from quorate.privacy.encrypted_proofs.network import Network

MAX_TABLE_RMS = 32.0
"""The largest root mean square of a table's entries. Larger entries would multiply errors that pass as noise."""
MAX_LOSS = 1e4
"""The largest training loss that a client can report. It is sent as a fraction of this, after the update."""


class Proof(NamedTuple):
    """A client's upload.

    Args:
        update: The ciphertexts (count, *CIPHERTEXT) of its weighted update and loss, which are checked and summed.
        witness: The ciphertexts (count, *CIPHERTEXT) of all left factors, all right factors, and the factors of the
            table.
    """

    update: Tensor
    witness: Tensor


class CiphertextCounts(NamedTuple):
    """The numbers of ciphertexts, each of the shape `CIPHERTEXT`, of the committed rows and of a proof."""

    rows: int
    update: int
    witness: int


@dataclass(frozen=True, eq=False)
class Statement:
    """The public facts of a client's training in a round, which client and verifier derive independently.

    Args:
        network: The model and its loss.
        parameters: The flat parameters (d,) at the start of the round.
        rows: The number of committed rows.
        batches: The positions (b,) of the rows of each step.
        learning_rates: The learning rate of each step.
        weight: The client's weight in the sum, in (0, 1].
        value_range: The largest absolute entry of the update before it is weighted.
        momentum: The momentum of `torch.optim.SGD`; its buffer is empty at the start of the round.
        weight_decay: The optimizer's weight decay, which is added to the task's.
        proximal: The weight mu of FedProx's term mu / 2 * |parameters - start|^2.
    """

    network: Network
    parameters: Tensor
    rows: int
    batches: Sequence[Tensor]
    learning_rates: Sequence[float]
    weight: float
    value_range: float
    momentum: float = 0.0
    weight_decay: float = 0.0
    proximal: float = 0.0

    def make_empty_table(self) -> Tensor:
        """Return zeros in the shape of the committed table."""
        return torch.zeros(self.rows, self.network.inputs + 1, dtype=torch.float64)

    @cached_property
    def counts(self) -> CiphertextCounts:
        """The numbers of ciphertexts of the rows and of a proof."""
        with torch.inference_mode(False), torch.enable_grad():
            circuit = Circuit(self.make_empty_table(), draw_zeros, has_values=False)
            run_training(circuit, self)
            add_loss(circuit, 0.0)
        factors = count_blocks(sum(each.left.numel() for each in circuit.products))
        table_factors = sum(len(each.factor) // SLOTS for each in circuit.table_products)
        rows = count_row_ciphertexts(self.network, self.rows)
        return CiphertextCounts(rows, count_blocks(self.network.size + 1), 2 * factors + table_factors)


def count_row_ciphertexts(network: Network, rows: int) -> int:
    """Return the number of ciphertexts of a committed table."""
    return count_blocks((network.inputs + 1) * pad_rows(rows))


def draw_zeros(shape: tuple[int, ...]) -> Tensor:
    """Return all-zero check coefficients, for a circuit that is built only for its variables."""
    return torch.zeros((), dtype=torch.float64).expand(shape)


def run_training(circuit: Circuit, statement: Statement) -> Tensor:
    """Add the equations of all local steps to a circuit, and return the update (d,): new minus old parameters."""
    network = statement.network
    circuit.require_squares_at_most(statement.rows * (network.inputs + 1) * MAX_TABLE_RMS**2)
    start = statement.parameters.detach().double()
    update, velocity = torch.zeros_like(start), torch.zeros_like(start)
    for batch, learning_rate in zip(statement.batches, statement.learning_rates, strict=True):
        parameters = start + update
        gradient = compute_gradient(circuit, network, parameters, batch)
        gradient = gradient + (network.l2 + statement.weight_decay) * parameters + statement.proximal * update
        velocity = statement.momentum * velocity + gradient
        update = update - learning_rate * velocity
    circuit.require_at_most_one(update / statement.value_range)
    return update


def add_loss(circuit: Circuit, fraction: float) -> Tensor:
    """Return a variable (1,) for the weighted loss as a fraction of `MAX_LOSS`. Only its range is proven."""
    variable = circuit.make_variable(torch.tensor([fraction], dtype=torch.float64))
    circuit.require_at_most_one(variable)
    return variable
