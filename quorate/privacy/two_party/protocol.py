"""The steps of the client and of the model's owner for one batch of inputs.

Each stage begins with a matrix product, which leaves both parties with additive shares. A garbled circuit adds the
shares, removes the weights' fractional bits, and computes ReLU and max pooling. It gives the client the results plus a
mask that only the owner knows. The last circuit gives the client the classes instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import DataError, RunError
from quorate.privacy.private_prediction.layers import Flatten, MaxPool, ReLU
from quorate.privacy.private_prediction.ring import encode
from quorate.privacy.two_party import circuits
from quorate.privacy.two_party.channel import SAME_VERSION, Array, Steps
from quorate.privacy.two_party.garbling import Evaluator, Garbler, Gates
from quorate.privacy.two_party.plan import VALUE_BITS, Plan, Selection, Stage, compute_limit
from quorate.privacy.two_party.products import multiply_as_client, multiply_as_owner
from quorate.privacy.two_party.transfer_extension import Receiver, Sender

OUT_OF_RANGE = -1
"""The result in place of a class if a value between two layers was too large."""

_MASKED = (1 << (VALUE_BITS + 1)) - 1


def predict_as_client(receiver: Receiver, plan: Plan, x: Tensor) -> Steps[Tensor]:
    """Run the client's side of the protocol on validated inputs (n, ...); return their classes (n,) or `OUT_OF_RANGE`.

    Raises:
        RunError: if the owner's messages don't yield a class.
    """
    gates = Evaluator(receiver.channel, receiver.hasher)
    numbers = _apply_selections_in_clear(plan.leading, encode(x)) + (1 << (plan.input_bits - 1))
    in_range = gates.constant(np.ones(len(x), np.uint8))
    for stage in plan.stages:
        rows = yield from multiply_as_client(receiver, stage.product, _to_unsigned(stage.to_rows(numbers)))
        bits = _share_bits(stage, rows)
        own = receiver.transfer(bits)
        yield
        receiver.hasher.renew_key()
        word = _run_selections(gates, stage, own, gates.constant(bits))
        if stage is not plan.stages[-1]:
            word, in_range = _narrow(gates, word, in_range)
            numbers = torch.from_numpy(gates.share(word).astype(np.int64)) & _MASKED
    *index, valid = gates.reveal(_choose_class(gates, word, in_range)).astype(np.int64)
    classes = torch.as_tensor(sum(bit << place for place, bit in enumerate(index)))
    if int(classes.max()) >= plan.classes:
        raise RunError("the owner's answer is not a valid class", SAME_VERSION)
    return torch.where(torch.from_numpy(valid) == 1, classes, OUT_OF_RANGE)


def predict_as_owner(sender: Sender, plan: Plan, count: int) -> Steps[None]:
    """Answer the client's requests for a batch of `count` inputs."""
    gates = Garbler(sender.channel, sender.hasher, sender.delta)
    # A value is the client's number plus `offsets`. Where `flips` is 1, that number's highest bit counts negatively.
    flips = _apply_selections_in_clear(plan.leading, torch.zeros(count, *plan.shape, dtype=torch.int64))
    offsets = flips - (1 << (plan.input_bits - 1))
    in_range = gates.constant(np.ones(count, np.uint8))
    for stage in plan.stages:
        assert stage.weights.matrix is not None
        matrix = _to_unsigned(stage.weights.matrix)
        rows = yield from multiply_as_owner(sender, stage.product, matrix, _to_unsigned(1 - 2 * stage.to_rows(flips)))
        rows += _to_unsigned(stage.to_rows(offsets)) @ matrix
        if stage.weights.bias is not None:
            rows += _to_unsigned(stage.weights.bias)
        bits = _share_bits(stage, rows + (1 << (stage.fraction - 1)))  # so that truncation rounds to the nearest
        yield
        sender.hasher.renew_key()
        word = _run_selections(gates, stage, sender.transfer(bits.shape), gates.constant(bits))
        if stage is not plan.stages[-1]:
            word, in_range = _narrow(gates, word, in_range)
            # The client has y = (v + r) mod 2^29 for a v below 2^28. The sum has wrapped around exactly if the highest
            # bit of r is 1 and that of y is 0, which `flips` and `offsets` undo.
            masks = torch.from_numpy(gates.share(word).astype(np.int64)) & _MASKED
            flips = masks >> VALUE_BITS
            offsets = (flips << (VALUE_BITS + 1)) - masks - (1 << (VALUE_BITS - 1))
    gates.reveal(_choose_class(gates, word, in_range))


def require_classes(classes: Tensor) -> None:
    """Raise if any of the predicted classes (n,) is `OUT_OF_RANGE`.

    Raises:
        DataError: naming the first such input.
    """
    failed = (classes == OUT_OF_RANGE).nonzero().flatten().tolist()
    if failed:
        raise DataError(
            f"for {len(failed)} of {len(classes)} inputs, first for input {failed[0]}, a value between two layers is"
            f" not below {compute_limit(VALUE_BITS):g}, which two-party prediction requires",
            "scale the inputs like the model's training data, or leave these out",
        )


def _to_unsigned(x: Tensor) -> Array:
    """Reinterpret an int64 tensor as a uint64 NumPy array."""
    return x.contiguous().numpy().view(np.uint64)


def _share_bits(stage: Stage, rows: Array) -> Array:
    """Return the bits (ring_bits, n, ...) of a party's share (rows, width) of a product."""
    return circuits.split_bits(stage.from_rows(torch.from_numpy(rows.view(np.int64))).numpy(), stage.product.ring_bits)


def _apply_selections_in_clear(selections: Sequence[Selection], x: Tensor) -> Tensor:
    """Apply ReLU, max pooling and flatten layers to an unencrypted tensor."""
    for layer in selections:
        if isinstance(layer, MaxPool):
            x = layer.window.unfold_input(x).amax((4, 5))
        else:
            x = x.relu() if isinstance(layer, ReLU) else x.flatten(1)
    return x


def _run_selections(gates: Gates, stage: Stage, of_client: Array, of_owner: Array) -> Array:
    """Add both parties' shares in the circuit, truncate, and apply the stage's ReLU and pooling.

    The shares have the shape (ring_bits, n, ..., 2).
    """
    word = circuits.add(gates, of_client, of_owner)[stage.fraction :]
    is_rectified = False
    for layer in stage.selections:
        flat, shape = word.reshape(*word.shape[:2], -1, 2), word.shape[2:-1]
        if isinstance(layer, Flatten):
            word = flat
        elif isinstance(layer, MaxPool):
            windows = layer.window.unfold_input(torch.arange(prod(shape)).view(1, *shape))[0].flatten(3)
            word = circuits.maximum(gates, np.moveaxis(flat[:, :, windows.numpy()], -2, 1))
        elif not is_rectified:
            word, is_rectified = circuits.relu(gates, word), True
    return word


def _narrow(gates: Gates, word: Array, in_range: Array) -> tuple[Array, Array]:
    """Convert values to unsigned 28-bit words by adding 2^27; also return whether each input is still in range."""
    if (missing := VALUE_BITS + 1 - len(word)) > 0:
        word = np.concatenate((word, np.repeat(word[-1:], missing, axis=0)))
    fitting = circuits.fits(gates, word, VALUE_BITS).reshape(len(in_range), -1, 2).swapaxes(0, 1)
    unsigned = np.concatenate((word[: VALUE_BITS - 1], gates.invert(word[-1:])))
    return unsigned, circuits.all_true(gates, np.concatenate((fitting, in_range[None])))


def _choose_class(gates: Gates, outputs: Array, in_range: Array) -> Array:
    """Return the bits of each input's argmax class, followed by `in_range`; the class is 0 for inputs out of range."""
    index = circuits.argmax(gates, outputs.swapaxes(1, 2))
    return np.concatenate((gates.conjoin(index, in_range), in_range[None]))
