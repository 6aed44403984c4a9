"""The layers of a model, as owner and servers compute them on masked numbers.

The shape of a layer is public, its weights are the owner's. Each kind of layer has the owner's half, `deal`, and the
servers' half, `evaluate`, which is a generator like those of `comparisons`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Protocol

from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import RunError
from quorate.core.torch_internals import get_child_table
from quorate.privacy.private_prediction import comparisons
from quorate.privacy.private_prediction.comparisons import Rounds
from quorate.privacy.private_prediction.ring import FRACTION, Factor, encode, matmul, truncate_share
from quorate.privacy.private_prediction.shares import Dealer, Holder

SUPPORTED = "Linear, Conv2d, ReLU, MaxPool2d, AvgPool2d, Flatten, Dropout"


class Layer(Protocol):
    """A layer that maps masked inputs to additive shares of its outputs."""

    def deal(self, dealer: Dealer, mask: Tensor) -> tuple[int, ...]:
        """Deal the servers' correlated randomness for inputs with this mask (n, ...); return the output shape."""

    def evaluate(self, holder: Holder, masked: Tensor, share: Tensor) -> Rounds:
        """Return a server's shares of the outputs.

        Args:
            masked: inputs plus their mask, (n, ...).
            share: this server's additive share of the mask.
        """


class Window(tuple[int, int, int, int, int, int]):
    """Height and width of a convolution's or a pool's window, vertical and horizontal stride and padding."""

    __slots__ = ()

    def unfold_input(self, x: Tensor) -> Tensor:
        """Extract the sliding windows (n, channels, rows, columns, height, width) of x (n, channels, ...)."""
        height, width, down, right, above, beside = self
        padded = functional.pad(x, (beside, beside, above, above)) if above or beside else x
        return padded.unfold(2, height, down).unfold(3, width, right)


@dataclass(frozen=True)
class Weights:
    """A linear layer or a convolution, as a matrix product.

    Args:
        depth: rows of the matrix.
        width: columns of the matrix.
        window: the convolution's window; None for a linear layer.
        matrix: (depth, width) fixed-point numbers; None on all ranks but the owner's.
        bias: (width,) with twice as many fractional bits.
    """

    depth: int
    width: int
    window: Window | None = None
    matrix: Tensor | None = None
    bias: Tensor | None = None

    def factor(self) -> Factor:
        """Return the owner's weight matrix, prepared as the right factor of products modulo 2^64."""
        assert self.matrix is not None
        return Factor.from_matrix(self.matrix)

    def rows(self, x: Tensor) -> Tensor:
        """Rearrange inputs (n, ...) into the left matrix (rows, depth) of the product (im2col for a convolution)."""
        if self.window is None:
            return x.flatten(0, -2)
        return self.window.unfold_input(x).permute(0, 2, 3, 1, 4, 5).reshape(-1, self.depth)

    def outputs(self, product: Tensor, x: Tensor) -> Tensor:
        """Reshape the matrix product (rows, width) to the layer's output shape for inputs x."""
        if self.window is None:
            return product.view(*x.shape[:-1], self.width)
        rows, columns = self.window.unfold_input(x[:1, :1]).shape[2:4]
        return product.view(len(x), rows, columns, self.width).permute(0, 3, 1, 2)


@dataclass(frozen=True)
class Weighted:
    """A linear layer or convolution whose weights have been secret-shared with the servers.

    Args:
        factor: the weights on the owner's side; on a server, its share of them.
    """

    weights: Weights
    factor: Factor

    def deal(self, dealer: Dealer, mask: Tensor) -> tuple[int, ...]:
        """Deal shares of the layer's product with the input mask, minus the bias; return the output shape."""
        product = matmul(self.weights.rows(mask), self.factor)
        bias = self.weights.bias
        outputs = self.weights.outputs(product if bias is None else product - bias, mask)
        dealer.share(outputs)
        return outputs.shape

    def evaluate(self, holder: Holder, masked: Tensor, share: Tensor) -> Rounds:
        """Compute a server's shares of the linear or convolutional layer's outputs, without communication."""
        outputs = self.weights.outputs(matmul(self.weights.rows(masked), self.factor), masked)
        return truncate_share(outputs - holder.take(outputs.shape), holder.server)
        yield  # a generator without rounds


@dataclass(frozen=True)
class ReLU:
    """max(x, 0), in two rounds."""

    def deal(self, dealer: Dealer, mask: Tensor) -> tuple[int, ...]:
        """Deal the correlated randomness for a secure sign test and selection; return the output shape."""
        flat = _flatten_to_row(mask)
        comparisons.deal_negative(dealer, flat[0])
        comparisons.deal_selected(dealer, flat)
        return mask.shape

    def evaluate(self, holder: Holder, masked: Tensor, share: Tensor) -> Rounds:
        """Compute a server's shares of max(x, 0) by a secure sign test and selection."""
        flat = _flatten_to_row(masked)
        positive = comparisons.invert_bits(holder, (yield from comparisons.negative(holder, flat[0])))
        outputs = yield from comparisons.sum_selected(holder, flat, _flatten_to_row(share), positive[None])
        return outputs[: masked.numel()].view(masked.shape)


@dataclass(frozen=True)
class MaxPool:
    """Max pooling on masked values."""

    window: Window

    def deal(self, dealer: Dealer, mask: Tensor) -> tuple[int, ...]:
        """Deal the correlated randomness for selecting each window's maximum; return the output shape."""
        windows = self.window.unfold_input(mask)
        candidates = _candidates(windows)
        comparisons.deal_largest(dealer, candidates)
        comparisons.deal_selected(dealer, candidates)
        return windows.shape[:4]

    def evaluate(self, holder: Holder, masked: Tensor, share: Tensor) -> Rounds:
        """Compute a server's shares of each window's maximum by secure comparisons."""
        windows = self.window.unfold_input(masked)
        candidates, shape = _candidates(windows), windows.shape[:4]
        chosen = yield from comparisons.largest(holder, candidates)
        outputs = yield from comparisons.sum_selected(
            holder, candidates, _candidates(self.window.unfold_input(share)), chosen
        )
        return outputs[: shape.numel()].view(shape)


@dataclass(frozen=True)
class AvgPool:
    """Average pooling: each server sums its shares in a window and multiplies by a public constant."""

    window: Window

    def deal(self, dealer: Dealer, mask: Tensor) -> tuple[int, ...]:
        """Return the output shape; average pooling needs no correlated randomness."""
        return self.window.unfold_input(mask).shape[:4]

    def evaluate(self, holder: Holder, masked: Tensor, share: Tensor) -> Rounds:
        """Compute a server's shares of each window's mean, without communication."""
        own = (masked if holder.server == 0 else 0) - share
        height, width = self.window[:2]
        return truncate_share(
            self.window.unfold_input(own).sum((4, 5)) * round(2**FRACTION / (height * width)), holder.server
        )
        yield  # a generator without rounds


@dataclass(frozen=True)
class Flatten:
    """(n, ...) -> (n, d)."""


Plain = Weights | ReLU | MaxPool | AvgPool | Flatten


def extract_layers(model: nn.Module, *, owner: bool) -> tuple[Plain, ...]:
    """Convert a sequential model into the layers of the private prediction protocol.

    Args:
        owner: whether to include the weights, which only the model's owner has.

    Raises:
        RunError: naming a layer that is not supported.
    """
    found = [layer for module in list_modules(model) for layer in _convert_module(*module, owner)]
    for i, (one, next_one) in enumerate(pairwise(found)):
        if isinstance(one, ReLU) and isinstance(next_one, MaxPool):  # the same numbers, from fewer comparisons
            found[i], found[i + 1] = next_one, one
    return tuple(found)


def require_supported(module: nn.Module, name: str) -> None:
    """Raise if the protocols can't compute a layer.

    Raises:
        RunError: naming the layer.
    """
    _convert_module(module, name, owner=False)


def list_modules(model: nn.Module, name: str = "the model") -> Iterator[tuple[nn.Module, str]]:
    """Yield the layers of nested `Sequential`s in their order, with their names for messages."""
    if type(model) is nn.Sequential:
        for part, module in get_child_table(model).items():  # `named_children` skips a layer that occurs twice
            assert module is not None
            yield from list_modules(module, f"layer {part}" if name == "the model" else f"{name}.{part}")
    else:
        yield model, name


def _convert_module(module: nn.Module, name: str, owner: bool) -> list[Plain]:
    """Convert one torch module into zero or one protocol layers; raise `RunError` if it is not supported."""
    kind = type(module)
    if kind in (nn.Dropout, nn.Dropout2d, nn.Identity):
        return []
    if kind is nn.ReLU:
        return [ReLU()]
    if isinstance(module, nn.Flatten) and (module.start_dim, module.end_dim) == (1, -1):
        return [Flatten()]
    if kind is nn.Linear:
        return [_convert_weights(module, None, owner)]
    if isinstance(module, nn.Conv2d) and kind is nn.Conv2d and _is_plain(module):
        return [_convert_weights(module, _window(module), owner)]
    if isinstance(module, nn.MaxPool2d) and _is_plain(module) and not module.return_indices:
        return [MaxPool(_window(module))]
    if isinstance(module, nn.AvgPool2d) and _is_plain(module) and module.divisor_override is None:
        return [AvgPool(_window(module))]
    raise RunError(
        f"private prediction can't compute {name}, {module}",
        f"a torch.nn.Sequential of {SUPPORTED}, BatchNorm, and a final Softmax, LogSoftmax or Sigmoid; no groups or"
        " dilation, and no padding of pools",
    )


def _is_plain(module: nn.Conv2d | nn.MaxPool2d | nn.AvgPool2d) -> bool:
    """Return whether a convolution or pool has no dilation, groups, ceil mode or padding.

    As an exception, a convolution may pad with zeros.
    """
    if isinstance(module, nn.Conv2d):
        numeric = not isinstance(module.padding, str) and module.padding_mode == "zeros"
        return numeric and module.groups == 1 and _pair(module.dilation) == (1, 1)
    dilation = module.dilation if isinstance(module, nn.MaxPool2d) else 1
    return _pair(module.padding) == (0, 0) and not module.ceil_mode and _pair(dilation) == (1, 1)


def _convert_weights(module: nn.Module, window: Window | None, owner: bool) -> Weights:
    """Build the `Weights` of a linear layer or convolution; only the owner's include the fixed-point values."""
    weight, bias = module.weight, module.bias
    assert isinstance(weight, Tensor)
    flat = weight.flatten(1).T
    depth, width = flat.shape
    if not owner:
        return Weights(depth, width, window)
    twice = encode(bias, 2 * FRACTION) if isinstance(bias, Tensor) else None
    return Weights(depth, width, window, encode(flat), twice)


def _window(module: nn.Module) -> Window:
    """Return a module's kernel size, stride and padding as a `Window`."""
    return Window((*_pair(module.kernel_size), *_pair(module.stride), *_pair(module.padding)))


def _pair(value: object) -> tuple[int, int]:
    first, second = value if isinstance(value, tuple) else (value, value)
    return int(first), int(second)


def _flatten_to_row(x: Tensor) -> Tensor:
    """Flatten x to one row, zero-padded to a multiple of eight elements."""
    return _pad_columns(x.reshape(1, -1))


def _candidates(windows: Tensor) -> Tensor:
    """Rearrange pooling windows as (elements of a window, windows), zero-padded to a multiple of eight columns."""
    return _pad_columns(windows.flatten(4).permute(4, 0, 1, 2, 3).flatten(1))


def _pad_columns(x: Tensor) -> Tensor:
    """Zero-pad a matrix to a multiple of eight columns."""
    return functional.pad(x, (0, -x.shape[1] % 8))
