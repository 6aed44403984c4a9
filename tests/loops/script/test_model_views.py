from __future__ import annotations

import random

import pytest
import torch
from torch import nn

from quorate.core.errors import QuorateError
from quorate.exchange.named_buckets import bucket_layout
from quorate.loops.script.model_views import ParametersView


def make_view(*tensors):
    layout = bucket_layout([(str(number), each.shape) for number, each in enumerate(tensors)], torch.float32)
    return ParametersView(layout, [nn.Parameter(each) for each in tensors], {}.get)


def test_slices_are_those_of_the_concatenated_tensors():
    tensors = [torch.zeros(3, 4, 2, 2).to(memory_format=torch.channels_last), torch.zeros(0), torch.zeros(())]
    tensors += [torch.zeros(5, 3).t(), torch.zeros(14)[::2], torch.zeros(6, dtype=torch.bfloat16)]
    view = make_view(*tensors)
    expected = torch.zeros(len(view))
    draws = random.Random(0)
    for number in range(100):
        place = slice(*sorted(draws.sample(range(len(view) + 1), 2)))
        assert torch.equal(view.read(place, torch.empty_like(expected[place])), expected[place])
        expected[place] = torch.arange(len(expected[place])) + number
        view.write(place, expected[place])
        assert torch.equal(torch.cat([each.flatten() for each in tensors]), expected)


def test_parameters_with_one_memory_are_detected():
    weight = torch.zeros(2, 3)
    assert make_view(weight, weight.t()).has_shared_entries
    assert not make_view(*weight).has_shared_entries


@pytest.mark.parametrize("use", [torch.clone, lambda view: view[:1], lambda view: 2 * view, lambda view: view.data])
def test_operators_on_a_view_are_refused_with_the_remedy(use):
    with pytest.raises(QuorateError, match="works_in_place"):
        use(make_view(torch.zeros(3)))


@pytest.mark.parametrize("stride", [1, 2, 7, 100])
@torch.no_grad()
def test_a_sample_has_evenly_spaced_entries_of_the_concatenated_tensors(stride):
    tensors = [torch.rand(3, 5).t(), torch.rand(()), torch.rand(0), torch.rand(20).bfloat16(), torch.rand(4)]
    expected = torch.cat([each.flatten() for each in tensors])[:36:stride]
    assert torch.equal(make_view(*tensors).sample(stride, 36), expected)


def test_one_parameter_of_16_bits_makes_the_entries_narrow():
    assert make_view(torch.zeros(1), torch.zeros(1, dtype=torch.bfloat16)).has_narrow_entries
    assert not make_view(torch.zeros(1)).has_narrow_entries
