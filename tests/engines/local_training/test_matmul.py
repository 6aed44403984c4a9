from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.engines.local_training.matmul import add_product, linear
from tests.tiny import randn


@pytest.mark.integration
@given(
    k=st.integers(1, 90),
    o=st.integers(1, 300),
    i=st.integers(1, 300),
    transposed=st.booleans(),
    sliced=st.booleans(),
    seed=st.integers(0, 99),
)
@settings(deadline=None, max_examples=40)
def test_products_are_exact_for_any_memory_layout(k, o, i, transposed, sliced, seed):
    x, weight, bias = randn(k, i + 3, seed=seed), randn(o, i + 3, seed=seed + 1), randn(o, seed=seed + 2)
    left, total = randn(k, o, seed=seed + 3), randn(o, i + 3, seed=seed + 4)
    if transposed:
        x, weight = x.T.contiguous().T, weight.T.contiguous().T
    if sliced:
        x, weight, total = x[:, :i], weight[:, :i], total[:, :i]
    before = total.clone()
    wanted = (x.double() @ weight.double().T).float()
    torch.testing.assert_close(linear(x, weight), wanted, rtol=1e-4, atol=1e-4)
    torch.testing.assert_close(linear(x, weight, bias), wanted + bias, rtol=1e-4, atol=1e-4)
    added = (total.double() + left.double().T @ x.double()).float()
    torch.testing.assert_close(add_product(total, left, x), added, rtol=1e-4, atol=1e-4)
    assert torch.equal(total, before)
