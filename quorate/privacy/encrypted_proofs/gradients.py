"""The gradient of a network's loss on a batch of the committed table, as a circuit."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from quorate.privacy.encrypted_proofs.circuit import Circuit
from quorate.privacy.encrypted_proofs.network import Network


def compute_gradient(circuit: Circuit, network: Network, parameters: Tensor, batch: Tensor) -> Tensor:
    """Return the gradient (d,) of the mean loss, without weight decay.

    Args:
        parameters: The flat parameters (d,), public or secret.
        batch: The positions (b,) of the rows.
    """
    rows = circuit.select_rows(batch)
    features, targets = rows[:, :-1], rows[:, -1:]
    *hidden_layers, (weight, bias) = network.split_parameters(parameters)
    for hidden_weight, hidden_bias in hidden_layers:
        inputs = circuit.matmul(features, hidden_weight.T) + hidden_bias
        features, slopes = _activate(circuit, network, inputs)

    signs = network.output_signs[:, None]
    weight, bias = signs.T @ weight, signs.T @ bias
    errors = _differentiate_loss(circuit, network, circuit.matmul(features, weight.T) + bias, targets)
    # The mean is taken in two halves. A sum over b rows multiplies a forger's error in its factors by up to sqrt(b),
    # which the second half takes back. The first keeps the products small, and with them the noise of an honest check.
    root = math.sqrt(len(batch))
    errors = errors * (network.loss_factor / root)

    if not hidden_layers:
        layers = [(signs * circuit.sum_rows(errors, batch)[:, :-1], signs[:, 0] * errors.sum())]
    else:
        hidden_errors = circuit.multiply(circuit.multiply(errors, weight), slopes)
        layers = [
            (circuit.sum_rows(hidden_errors, batch)[:, :-1], hidden_errors.sum(0)),
            (signs * circuit.matmul(errors.T, features), signs[:, 0] * errors.sum()),
        ]
    return network.join_parameters(layers) / root


def _activate(circuit: Circuit, network: Network, x: Tensor) -> tuple[Tensor, Tensor]:
    """Apply the network's activation in the circuit, and return its values and its derivative."""
    if network.activation == "relu":
        return circuit.relu(x)
    if network.activation == "square":
        return circuit.multiply(x, x), 2 * x
    if network.activation == "tanh":
        tanh = 2 * circuit.sigmoid(2 * x) - 1
        return tanh, 1 - circuit.multiply(tanh, tanh)
    sigmoid = circuit.sigmoid(x)
    return sigmoid, circuit.multiply(sigmoid, 1 - sigmoid)


def _differentiate_loss(circuit: Circuit, network: Network, outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the derivative (b, 1) of each row's loss with respect to its output; binary targets must be -1 or 1."""
    if network.loss == "squared":
        return outputs - targets
    circuit.require_zero(circuit.multiply(targets, targets) - 1)
    if network.loss == "logistic":
        return circuit.sigmoid(outputs) - (1 + targets) / 2
    violation, is_violated = circuit.relu(1 - circuit.multiply(targets, outputs))
    return torch.neg(circuit.multiply(targets, violation if network.loss == "squared_hinge" else is_violated))
