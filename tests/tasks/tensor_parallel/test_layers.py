from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.tasks.tensor_parallel import Share
from quorate.tasks.tensor_parallel.layers import DropoutOfShare, OutputsOfLinear, RowsOfEmbedding
from tests.tasks.tensor_parallel.shares import shares_of


@pytest.mark.parametrize("bias", [True, False])
def test_the_outputs_of_a_linear_layer_are_each_computed_by_one_worker(bias):
    torch.manual_seed(0)
    whole, x = nn.Linear(5, 11, bias=bias), torch.randn(2, 3, 5)
    found = [unit(x) for unit in shares_of(lambda share: OutputsOfLinear(nn.Linear(5, 11, bias=bias), share))]
    torch.testing.assert_close(sum(found), whole(x))
    assert (torch.stack(found).ne(0).sum(0) == 1).all()


@pytest.mark.parametrize("padding", [None, 0, 4, 6])
def test_the_vectors_of_an_embedding_are_each_held_by_one_worker(padding):
    torch.manual_seed(0)
    whole, x = nn.Embedding(7, 3, padding_idx=padding), torch.tensor([[0, 6, 4], [4, 5, 1]])
    units = shares_of(lambda share: RowsOfEmbedding(nn.Embedding(7, 3, padding_idx=padding), share))
    found = sum(unit(x) for unit in units)
    assert torch.equal(found, whole(x))
    found.square().sum().backward()
    whole(x).square().sum().backward()
    assert torch.equal(torch.cat([unit.weight.grad for unit in units]), whole.weight.grad)


@pytest.mark.parametrize("p", [0.0, 0.4, 1.0])
def test_dropout_of_a_share_draws_the_random_numbers_of_one_worker(p):
    x, found = torch.randn(5, 9), []
    for rank in range(2):
        mine = Share(rank, (2, 1)).of(9)
        torch.manual_seed(1)
        found.append(DropoutOfShare(nn.Dropout(p), 9, mine)(x[:, mine.start : mine.stop]))
    torch.manual_seed(1)
    assert torch.equal(torch.cat(found, 1), nn.Dropout(p)(x))
    assert DropoutOfShare(nn.Dropout(p), 9, range(9)).eval()(x) is x
