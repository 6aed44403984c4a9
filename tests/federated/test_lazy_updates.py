"""Lazy tensors, against the same tensors in memory."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.messages import size_in_bytes
from quorate.federated.lazy_updates import LazyUpdate, UnchangedParameters, UpdateSum, materialize_tensor
from tests.tiny import randn


class Rows:
    """A batch in memory, which counts how often parameters are multiplied out."""

    def __init__(self, start: torch.Tensor, changes: torch.Tensor) -> None:
        self.start, self.count, self.changes, self.reads = start, len(changes), changes, 0

    def parameters(self, client):
        self.reads += 1
        return self.start + self.changes[client]

    def add(self, total, weights):
        total += torch.tensor(weights, dtype=total.dtype) @ self.changes

    def squares(self):
        return self.changes.square().sum(1)


def rows(n: int = 3, d: int = 5) -> Rows:
    return Rows(randn(d, seed=1), randn(n, d, seed=2))


def test_shape_and_size_do_not_materialize_the_update():
    made = rows()
    tensor = LazyUpdate.from_batch(made, 1)
    assert (tensor.shape, tensor.dtype, tensor.dim(), tensor.numel()) == (made.start.shape, torch.float32, 1, 5)
    assert size_in_bytes((tensor,)) == 20
    assert made.reads == 0


@pytest.mark.parametrize(
    "function",
    [
        lambda x: x + 1,
        lambda x: 2 - x,
        lambda x: torch.cat([x, x]),
        lambda x: torch.zeros(5).add_(x, alpha=0.5),
        lambda x: x[1:3],
        lambda x: x.abs().topk(2).values,
        lambda x: x.clone(),
        lambda x: torch.stack([x, x], dim=0).mean(0),
        lambda x: x.isfinite().all(),
        lambda x: torch.tensor(x.tolist()),
        lambda x: torch.from_numpy(x.numpy().copy()),
        lambda x: torch.dot(x, x),
    ],
)
@pytest.mark.parametrize("is_update", [False, True])
def test_torch_functions_see_the_materialized_values(function, is_update):
    made = rows()
    plain = -made.changes[2] if is_update else made.parameters(2)
    torch.testing.assert_close(function(LazyUpdate.from_batch(made, 2, is_update=is_update)), function(plain))


def test_the_start_minus_the_parameters_stays_lazy():
    made = rows()
    change = made.start - LazyUpdate.from_batch(made, 0)
    assert isinstance(change, LazyUpdate)
    torch.testing.assert_close(torch.dot(change, change), made.changes[0].square().sum())
    assert made.reads == 0
    torch.testing.assert_close(materialize_tensor(change), -made.changes[0])
    torch.testing.assert_close(randn(5) - LazyUpdate.from_batch(made, 0), randn(5) - made.start - made.changes[0])


def test_a_tensor_can_be_written():
    made = rows()
    tensor = LazyUpdate.from_batch(made, 0)
    wanted = made.parameters(0) * 3
    tensor.mul_(3)
    torch.testing.assert_close(tensor + 0, wanted)
    assert not UpdateSum().add_if_lazy(tensor, 1.0)
    torch.testing.assert_close(made.parameters(0) * 3, wanted)


@pytest.mark.integration
@given(st.lists(st.tuples(st.integers(0, 1), st.integers(0, 2), st.floats(-2, 2)), max_size=8))
@settings(deadline=None, max_examples=30)
def test_an_update_sum_is_the_weighted_sum(chosen):
    batches = [Rows(randn(5), randn(3, 5, seed=seed).double()) for seed in range(2)]
    for each in batches:
        each.start = each.start.double()
    lazy_sum, total, wanted = UpdateSum(), torch.ones(5).double(), torch.ones(5).double()
    for batch, client, weight in chosen:
        assert lazy_sum.add_if_lazy(batches[batch].start - LazyUpdate.from_batch(batches[batch], client), weight)
        wanted -= weight * batches[batch].changes[client]
    lazy_sum.add_to(total)
    torch.testing.assert_close(total, wanted)
    assert sum(each.reads for each in batches) == 0


def test_an_update_sum_takes_lazy_updates_only():
    assert not UpdateSum().add_if_lazy(torch.ones(5), 1.0)
    assert not UpdateSum().add_if_lazy(LazyUpdate.from_batch(rows(), 0), 1.0)


def test_unchanged_parameters_equal_the_start():
    start = randn(5)
    unchanged = LazyUpdate.from_batch(UnchangedParameters(start), 0)
    torch.testing.assert_close(materialize_tensor(start - unchanged), torch.zeros(5))
    unchanged.add_(1)
    torch.testing.assert_close(start, randn(5))
