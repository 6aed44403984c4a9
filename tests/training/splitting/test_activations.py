from __future__ import annotations

import torch

from quorate.training.splitting.activations import activation_bytes, activation_tensors, differentiable, map_activations

ONE, FLAGS = torch.ones(2, 3), torch.ones(4, dtype=torch.bool)


def test_single_tensor_activation_is_not_wrapped():
    assert map_activations(torch.zeros_like, ONE).tolist() == [[0.0] * 3] * 2
    assert differentiable(ONE) is ONE
    assert (activation_tensors(ONE), activation_bytes(ONE)) == ((ONE,), 24)


def test_of_several_tensors_those_with_a_derivative_are_chosen():
    assert [len(each) for each in map_activations(torch.flatten, (ONE, FLAGS))] == [6, 4]
    assert differentiable((ONE, FLAGS)) == (ONE,)
    assert activation_bytes((ONE, FLAGS)) == 28
