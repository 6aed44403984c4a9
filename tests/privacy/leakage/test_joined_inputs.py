from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.privacy.leakage.joined_inputs import accept_joined, can_join, join_inputs, widen_batch

IMAGES = torch.arange(8.0).view(2, 2, 2)
AGES = torch.tensor([30.0, 40.0])


class Echo(nn.Module):
    def forward(self, images, ages=None, labels=None):
        return images, ages, labels


def test_only_real_tensors_of_less_than_32_bits_are_widened():
    found = widen_batch({"x": (AGES.bfloat16(), AGES.double(), AGES.long()), "name": "anna"})
    assert [each.dtype for each in found["x"]] == [torch.float32, torch.float64, torch.int64]


def test_only_real_inputs_with_equal_rows_can_be_joined():
    assert can_join((IMAGES, AGES), (IMAGES[:1], AGES[:1]))
    assert not can_join((IMAGES, AGES), (IMAGES[:, :1], AGES))
    for other in (AGES.long(), AGES[:1], AGES[0], "anna"):
        assert not can_join((IMAGES, other), (IMAGES, other))


@pytest.mark.parametrize("x", [(IMAGES, AGES), {"images": IMAGES, "ages": AGES}])
def test_a_model_gets_joined_inputs_apart_again(x):
    joined = join_inputs(x)
    assert joined.tolist() == [[0, 1, 2, 3, 30], [4, 5, 6, 7, 40]]
    model = Echo()
    accept_joined(model, x)
    torch.testing.assert_close(model(joined[1:], labels=7), (IMAGES[1:], AGES[1:], 7))


def test_a_single_input_keeps_its_shape():
    model = Echo()
    accept_joined(model, IMAGES)
    assert model(join_inputs(IMAGES))[0] is IMAGES
