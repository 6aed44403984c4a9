"""The protocol, as functions without communication: what each role computes between two messages.

For each batch, the owner deals, and the client masks its inputs and sends them to both servers. The servers compute in
rounds of one message each way. They send the client shares of one bit for each class: only the most likely one's is 1.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.errors import DataError, RunError
from quorate.privacy.private_prediction import comparisons
from quorate.privacy.private_prediction.comparisons import Rounds
from quorate.privacy.private_prediction.layers import Flatten, Layer, Plain, Weighted, Weights
from quorate.privacy.private_prediction.ring import FRACTION, Factor, encode
from quorate.privacy.private_prediction.shares import Dealer, Holder, Stream

LIMIT = comparisons.RANGE / 2 / 2**FRACTION
"""The bound on absolute values: inputs and all activations between layers must be smaller."""

Prepared = Sequence[Layer | Flatten]


def share_weights(dealer: Dealer, layers: Sequence[Plain]) -> Prepared:
    """Share the model's weights with the servers; return the layers for `deal`."""
    prepared: list[Layer | Flatten] = []
    for layer in layers:
        if isinstance(layer, Weights):
            assert layer.matrix is not None
            dealer.share(layer.matrix)
            prepared.append(Weighted(layer, Factor.from_matrix(layer.matrix)))
        else:
            prepared.append(layer)
    return prepared


def take_weights(holder: Holder, layers: Sequence[Plain]) -> Prepared:
    """Take a server's shares of the weights; return the layers for `evaluate`."""
    return [
        Weighted(layer, Factor.from_matrix(holder.take((layer.depth, layer.width))))
        if isinstance(layer, Weights)
        else layer
        for layer in layers
    ]


def require_inputs(x: Tensor) -> None:
    """Raise if the inputs can't be represented as fixed-point numbers.

    Raises:
        DataError: if there are none, or one is too large or not finite.
    """
    if not x.numel():
        raise DataError("there are no inputs to predict from")
    if not bool(x.isfinite().all()):
        raise DataError(
            f"an input is {float(x[~x.isfinite()][0]):g}, and private prediction takes only finite numbers",
            "fill in missing values, or leave these inputs out",
        )
    largest = float(x.double().abs().max())
    if not largest < LIMIT:
        raise DataError(f"an input is {largest:g}, and private prediction takes numbers below {LIMIT:g}", "scale them")


def masked_inputs(x: Tensor, stream: Stream) -> Tensor:
    """Return the client's inputs (n, ...) plus the mask, read from the stream that it shares with the owner."""
    return encode(x) + stream.read(x.shape, torch.int64)


def deal(dealer: Dealer, layers: Prepared, shape: Sequence[int], stream: Stream) -> None:
    """Deal the correlated randomness for a batch of inputs of a shape (n, ...).

    Args:
        stream: the pseudorandom stream, shared with the client, from which the input masks are read.
    """
    mask = stream.read(shape, torch.int64)
    dealer.share(mask)
    for layer in layers:
        mask = mask.flatten(1) if isinstance(layer, Flatten) else dealer.mask(layer.deal(dealer, mask))
    comparisons.deal_largest(dealer, _transpose_and_pad(mask))


def evaluate(holder: Holder, layers: Prepared, masked: Tensor) -> Rounds:
    """Run the model on masked inputs; return this server's shares (bytes,) of the one-hot predicted classes.

    Args:
        masked: the client's inputs plus their mask, (n, ...).
    """
    share = holder.take(masked.shape)
    for layer in layers:
        if isinstance(layer, Flatten):
            masked, share = masked.flatten(1), share.flatten(1)
        else:
            outputs = yield from layer.evaluate(holder, masked, share)
            share = holder.mask(outputs.shape)
            own = outputs + share
            masked = own + (yield own)
    return (yield from comparisons.largest(holder, _transpose_and_pad(masked))).view(-1)


def reconstruct_classes(first: Tensor, second: Tensor, count: int) -> Tensor:
    """Combine both servers' shares (bytes,) into the predicted classes (n,) of `count` inputs.

    Raises:
        RunError: if the shares do not name one class for each input.
    """
    width = -(-count // 8)
    if len(first) == len(second) and len(first) and not len(first) % width:
        bits = comparisons.unpack_bits((first ^ second).view(-1, width))[:, :count]
        if bool((bits.sum(0) == 1).all()):
            return bits.argmax(0)
    raise RunError(
        "the two servers' answers do not combine to exactly one class per input",
        "start all parties with the same version and the same model",
    )


def _transpose_and_pad(outputs: Tensor) -> Tensor:
    """Transpose outputs (n, classes) to (classes, n), zero-padded to a multiple of eight inputs.

    Raises:
        RunError: if there are fewer than two classes.
    """
    if outputs.dim() != 2 or outputs.shape[1] < 2:
        lengths = ", ".join(["n", *map(str, outputs.shape[1:])])
        raise RunError(
            f"the model's outputs are of shape ({lengths}), not (n, classes)", "a model of two classes or more"
        )
    return functional.pad(outputs.T, (0, -len(outputs) % 8))
