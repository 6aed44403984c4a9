import pytest
import torch

from quorate.tasks.text import Words
from quorate.training.gradient import Objective
from quorate.training.metrics.by_length import group_by_length
from quorate.training.metrics.evaluation import compute_output


@pytest.mark.parametrize(
    ("lengths", "most", "ends"),
    [([4, 4, 3], 12, [3]), ([4, 4, 3], 11, [2, 3]), ([4, 3, 2], 99, [2, 3]), ([9, 9], 5, [1, 2]), ([1], 5, [1])],
)
def test_groups_are_limited_in_tokens_and_padding(lengths, most, ends):
    assert [each.stop for each in group_by_length(lengths, most)] == ends


def test_outputs_keep_their_order_and_skip_padding():
    model = Words(9, 3, 2)
    x = torch.tensor([[1, 0, 0, 0, 0], [0, 0, 0, 0, 0], [2, 0, 3, 4, 0], [5, 6, 7, 0, 0], [8, 0, 0, 0, 0]])
    expected = model(x)
    shapes = []
    model.register_forward_pre_hook(lambda module, inputs: shapes.append(inputs[0].shape))
    torch.testing.assert_close(compute_output(Objective(model, torch.nn.CrossEntropyLoss(), 0.0), x), expected)
    assert shapes == [(2, 4), (3, 1)]
