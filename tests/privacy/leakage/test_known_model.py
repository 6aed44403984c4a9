from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from quorate.privacy.leakage.known_model import KnownModel
from tests.privacy.leakage.known import classify, known

TOKENS = torch.tensor([[2], [0], [2]])


@pytest.mark.parametrize("kind", [nn.Embedding, nn.EmbeddingBag])
def test_a_sparse_embedding_has_a_dense_gradient(kind):
    model = KnownModel(*known(classify(lambda: [kind(3, 1, sparse=True)], TOKENS, loss=lambda output, y: output.sum())))
    assert model.gradient(model.parameters, TOKENS, torch.zeros(3)).tolist() == [1, 0, 2]


def test_the_logits_are_taken_from_a_structured_output():
    model = KnownModel(*known(classify(lambda: [nn.Embedding(3, 1)], TOKENS)))
    model.objective.model.register_forward_hook(lambda module, x, output: SimpleNamespace(logits=output))
    assert model.outputs(TOKENS).flatten().equal(model.parameters[[2, 0, 2]])
