import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.prng import Rand
from quorate.core.settings import TrainingSettings
from quorate.tasks import Task
from quorate.tasks.data.token_rows import RaggedTokens, TokenRows
from quorate.tasks.partitions.iid import iid
from quorate.tasks.text import Words
from quorate.training.length_groups import divide_by_length, estimate_pass_cost
from quorate.training.training import Training


@pytest.mark.parametrize(("cost", "parts"), [(60, [[1, 2, 3, 4]]), (59, [[2], [3, 1, 4]]), (13, [[2], [4], [3, 1]])])
def test_a_cut_must_save_more_than_a_pass_costs(cost, parts):
    found = divide_by_length(torch.arange(1, 5), torch.tensor([99, 3, 30, 2, 10]), cost)
    assert [each.tolist() for each in found] == parts


def test_embeddings_make_a_pass_expensive():
    assert estimate_pass_cost(nn.Sequential(nn.Embedding(6, 2), nn.Linear(2, 2, bias=False))) == 5 * 64


@pytest.mark.parametrize("accumulate", [1, 2])
def test_the_gradient_is_that_of_the_padded_batch(accumulate):
    texts = [[1], [2, 1], [1, 2, 2] * 200, [2], [1, 1], [2, 2]]
    data = TokenRows(RaggedTokens.join(texts, 0), torch.arange(6) % 2, 600)
    model = Words(3, 2, 2)
    task = Task(model, functional.cross_entropy, data, data, training=TrainingSettings(accumulate=accumulate))
    training = Training(task, iid, 1, Rand(0))
    batch = training.batch(0, 0, 6)
    assert len(training.gradient.divide(batch)) == accumulate + 1
    loss, gradient = training.gradient(training.initial(), batch)
    expected = functional.cross_entropy(model(data.x), data.y)
    expected.backward()
    assert loss == pytest.approx(expected.item())
    torch.testing.assert_close(gradient, torch.cat([each.grad.flatten() for each in model.parameters()]))
