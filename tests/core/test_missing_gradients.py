import pytest
import torch
from torch import nn

from quorate.core.layout import Layout
from quorate.core.missing_gradients import empty_sum, find_marked, set_marks, without_marks

LAYOUT = Layout.from_module(nn.Linear(2, 1))


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
def test_gradient_is_missing_in_a_mean_only_if_missing_in_all_terms(dtype):
    first = set_marks(LAYOUT, torch.ones(3, dtype=dtype), ["weight", "bias"])
    second = set_marks(LAYOUT, torch.zeros(3, dtype=dtype), ["bias"])
    assert find_marked(LAYOUT, empty_sum(first).add_(first, alpha=0.3).add_(second, alpha=0.7)) == {"bias"}


def test_gradient_is_missing_only_if_all_entries_are_marked():
    assert not find_marked(LAYOUT, torch.tensor([-0.0, 0.0, -1.0]))


def test_real_negative_zero_gradient_is_not_marked_missing():
    assert not find_marked(LAYOUT, set_marks(LAYOUT, torch.full((3,), -0.0)))
    decoded = torch.tensor([1.0, 2.0, -0.0])
    assert not find_marked(LAYOUT, without_marks(LAYOUT, decoded))
    assert find_marked(LAYOUT, decoded) == {"bias"}
