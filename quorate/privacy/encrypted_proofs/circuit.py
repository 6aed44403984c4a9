"""Computations on secret values, written as equations that are linear in the values and in their products.

The same code runs at the client, where variables have their values, and at the verifier, where all of them are zero.
Each variable is a leaf of PyTorch's autograd, and each equation is added to a total with a random coefficient. The
gradient of the total is then the coefficient of each variable in the check, and its value at the verifier is the
constant term. A tensor that requires no gradient is public.

Recomputing a step on ciphertexts instead would need a deep circuit, rotation keys and polynomial activations. These
change the model, and a forger can leave the range in which they are valid.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.privacy.encrypted_proofs.ckks import SCALE, SLOTS, count_blocks

MAX_LOGIT = 800.0
"""Up to this absolute value of its argument, `Circuit.sigmoid` is within 1e-6 of the sigmoid."""
_DOUBLINGS = 5
_KINK = 1e-5


class Product(NamedTuple):
    """Two secret factors of one shape, and their element-wise product, which the verifier computes itself."""

    left: Tensor
    right: Tensor
    product: Tensor


class TableProduct(NamedTuple):
    """A secret value for each row, repeated to fill whole ciphertexts, and its product with every column."""

    factor: Tensor
    product: Tensor


def pad_rows(rows: int) -> int:
    """Return the length of a column in ciphertexts: a divisor or a multiple of `SLOTS`, so that columns line up."""
    return 1 << (rows - 1).bit_length() if rows < SLOTS else count_blocks(rows) * SLOTS


def arrange_columns(table: Tensor) -> Tensor:
    """Return a table (rows, columns) in the order in which it is encrypted: (columns, padded rows)."""
    return torch.nn.functional.pad(table.T, (0, pad_rows(len(table)) - len(table)))


class Circuit:
    """Records variables and equations.

    Args:
        table: The committed table (rows, columns) in float64; only its shape matters if `has_values` is false.
        draw: A function that returns the random coefficients of equations of a shape.
        has_values: Whether variables have their values, as at the client.

    Attributes:
        columns: The variable of the table, as `arrange_columns` returns it.
        squares: The variable of the sum of the squares of its entries.
        products: The variables of all element-wise multiplications.
        table_products: The variables of all multiplications with the whole table.
        total: The random linear combination of all equations so far.
        largest_logit: The largest absolute argument of `sigmoid`.
        is_near_kink: Whether an argument of `relu` was 0, up to the rounding errors of float32.
    """

    def __init__(self, table: Tensor, draw: Callable[[tuple[int, ...]], Tensor], has_values: bool) -> None:
        """Create variables for the table's columns and sum of squares, and constrain the padding to zero."""
        self._draw, self._has_values, self._rows = draw, has_values, len(table)
        self.columns = self.make_variable(arrange_columns(table))
        self.squares = self.make_variable(table.square().sum())
        self.products: list[Product] = []
        self.table_products: list[TableProduct] = []
        self.total = torch.zeros((), dtype=torch.float64)
        self.largest_logit, self.is_near_kink = 0.0, False
        self.require_zero(self.columns[:, self._rows :])

    def make_variable(self, value: Tensor) -> Tensor:
        """Return a new secret variable that no equation constrains yet."""
        value = value.detach()
        return (value.clone() if self._has_values else value.new_zeros(value.shape)).requires_grad_()

    def require_zero(self, expression: Tensor) -> None:
        """Add the equations `expression == 0`, where the expression is linear in variables."""
        self.total = self.total + (self._draw(tuple(expression.shape)) * expression).sum()

    def collect_coefficients(self, variables: Sequence[Tensor]) -> Tensor:
        """Return the coefficients of variables as one flat tensor, after `total.backward()`."""
        return flatten_all([torch.zeros_like(each) if each.grad is None else each.grad for each in variables])

    def multiply(self, left: Tensor, right: Tensor) -> Tensor:
        """Multiply element-wise, with broadcasting. A public factor costs nothing."""
        if not (left.requires_grad and right.requires_grad):
            return left * right
        left, right = torch.broadcast_tensors(left, right)
        variables = self._allocate(left, right)
        self.require_zero(variables.left - left)
        self.require_zero(variables.right - right)
        return variables.product

    def matmul(self, left: Tensor, right: Tensor) -> Tensor:
        """Multiply the matrices (n, k) and (k, m)."""
        if not (left.requires_grad and right.requires_grad):
            return left @ right
        return self.multiply(left[:, :, None], right).sum(1)

    def select_rows(self, batch: Tensor) -> Tensor:
        """Return the rows (b, columns) of the table at public positions (b,)."""
        return self.columns[:, batch].T

    def sum_rows(self, weights: Tensor, batch: Tensor) -> Tensor:
        """Return the weighted sums of the table's rows at `batch`, `weights.T @ rows`, for secret weights (b, m).

        For large batches, the witness holds only the weights, and the verifier multiplies the committed ciphertexts.
        """
        width, length = self.columns.shape
        if 2 * len(batch) * width <= max(length, SLOTS) or 8 * len(batch) < length:
            return self.matmul(weights.T, self.select_rows(batch))
        sums = []
        for column in weights.new_zeros(length, weights.shape[1]).index_add(0, batch, weights).T:
            repeated = column.repeat(max(1, SLOTS // length))
            variables = TableProduct(self.make_variable(repeated), self.make_variable(self.columns * column))
            self.table_products.append(variables)
            self.require_zero(variables.factor - repeated)
            sums.append(variables.product.sum(1))
        return torch.stack(sums)

    def divide(self, numerator: Tensor, denominator: Tensor) -> Tensor:
        """Divide element-wise by a denominator that is at least 1."""
        quotient, divisor, product = self._allocate(numerator / denominator, denominator)
        self.require_zero(divisor - denominator)
        self.require_zero(product - numerator)
        return quotient

    def require_nonnegative(self, expression: Tensor) -> None:
        """Require each entry to be non-negative, by writing it as a square.

        The verifier checks that variables are real.
        """
        root = expression.detach().clamp_min(0).sqrt()
        left, right, square = self._allocate(root, root)
        self.require_zero(left - right)
        self.require_zero(square - expression)

    def require_squares_at_most(self, limit: float) -> None:
        """Require that the sum of the squares of the table's entries is at most a limit."""
        root = (1 - self.squares.detach() / limit).clamp_min(0).sqrt()
        left, right, square = self._allocate(root, root)
        self.require_zero(left - right)
        # The sum is large, so its small coefficient must be one that is encoded without rounding.
        coefficient = (self._draw(()) * SCALE / limit).round() / SCALE
        self.total = self.total + coefficient * (self.squares + limit * (square - 1))

    def require_at_most_one(self, expression: Tensor) -> None:
        """Require that each entry is in [-1, 1]."""
        self.require_nonnegative(1 - self.multiply(expression, expression))

    def relu(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return ReLU and its derivative: a bit b such that 2 b x - x, the absolute value, is not negative."""
        self.is_near_kink |= bool((x.abs() < _KINK).any())  # at 0 itself, `relu` and `clamp` differ
        bit, copy, output = self._allocate((x > 0).double(), x)
        self.require_zero(copy - x)
        self.require_zero(self.multiply(bit, bit) - bit)
        self.require_nonnegative(2 * output - copy)
        return output, bit

    def sigmoid(self, x: Tensor) -> Tensor:
        """Return the sigmoid, within 1e-6 up to `MAX_LOGIT`, and in [0, 1] for any argument.

        It is (1 + tanh(x / 2)) / 2. A Padé approximant gives tanh of a small fraction of x, and the formula
        tanh(2 a) = 2 tanh(a) / (1 + tanh(a)^2) doubles the argument.
        """
        self.largest_logit = max(self.largest_logit, float(x.detach().abs().max()))
        small = x / 2 ** (_DOUBLINGS + 1)
        tanh = self.divide(small, 1 + self.multiply(small, small) / 3)
        for _ in range(_DOUBLINGS):
            tanh = self.divide(2 * tanh, 1 + self.multiply(tanh, tanh))
        return (1 + tanh) / 2

    def _allocate(self, left: Tensor, right: Tensor) -> Product:
        """Create and record secret variables for two factors and their product."""
        variables = Product(*map(self.make_variable, (left, right, left.detach() * right.detach())))
        self.products.append(variables)
        return variables


def flatten_all(tensors: Sequence[Tensor]) -> Tensor:
    """Return the values of any number of tensors as one flat tensor in float64."""
    return torch.cat([torch.zeros(0, dtype=torch.float64), *(each.detach().reshape(-1) for each in tensors)])
