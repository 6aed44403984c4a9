from __future__ import annotations

import torch

from quorate.privacy.leakage.embeddings import recover_tokens, token_f1_score
from tests.tiny import randn


def test_tokens_are_the_rows_with_a_gradient():
    layer = torch.nn.Embedding(50, 4)
    tokens = torch.tensor([[3, 7, 7], [20, 3, 49]])
    (gradient,) = torch.autograd.grad(layer(tokens).square().sum(), layer.weight)
    assert recover_tokens(gradient).tolist() == [3, 7, 20, 49]
    assert recover_tokens(gradient + 1e-4 * randn(50, 4)).tolist() == [3, 7, 20, 49]


def test_overlap_is_one_for_equal_sets_only():
    assert token_f1_score(torch.tensor([1, 2]), torch.tensor([1, 2])) == 1
    assert token_f1_score(torch.tensor([1, 2]), torch.tensor([2, 3, 4])) == 0.4
    assert token_f1_score(torch.tensor([], dtype=torch.int64), torch.tensor([1])) == 0
