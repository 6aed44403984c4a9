import pytest
import torch
from torch.nn.utils.rnn import pad_sequence

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.privacy.differential.example_level import take_examples
from quorate.tasks.data import Data, token_rows
from quorate.tasks.data.samples import subset
from quorate.tasks.data.token_rows import RaggedTokens, TokenRows

TEXTS = [[4, 5], [6], [7, 1, 8, 9, 0], [], [2, 3, 4]]


def pad(rows):
    return pad_sequence([torch.tensor(TEXTS[row]).long() for row in rows], batch_first=True, padding_value=1)


@pytest.fixture
def data():
    return TokenRows(RaggedTokens.join(TEXTS, 1), torch.arange(5), 5)


@pytest.mark.parametrize("rows", [[1], [1, 0], [4, 3, 4], [0, 2]])
def test_a_batch_is_as_long_as_its_longest_text(data, rows):
    for each in (data, data.with_device("cpu"), data._with_samples(pad(range(5)), data.y)):
        x, y = each.take(torch.tensor(rows), Rand(0))
        torch.testing.assert_close(x, pad(rows))
        assert y.tolist() == rows


def test_an_empty_text_has_one_token(data):
    assert data.take(torch.tensor([3]), Rand(0))[0].tolist() == [[1]]


def test_a_subset_is_padded_by_batch(data):
    assert torch.equal(subset(data, torch.tensor([2, 1, 0])).take(torch.tensor([1, 2]), Rand(0))[0], pad([1, 0]))


def test_digest_and_batches_are_those_of_padded_data(data):
    padded = Data(pad(range(5)), data.y)
    assert data.digest() == padded.digest()
    assert torch.equal(torch.cat([x for x, _ in data.batches(2)]), padded.x)
    assert "x" not in vars(data)
    assert torch.equal(data.x, padded.x)


def test_no_example_of_dp_sgd_pads_another(data):
    assert [x.tolist() for x, _ in take_examples(data, torch.tensor([0, 1]), Rand(0), ())] == [[[4, 5]], [[6]]]


def test_the_limit_counts_tokens_without_padding(monkeypatch):
    monkeypatch.setattr(token_rows, "LIMIT", 48)
    with pytest.raises(DataError, match="5 texts of 5 tokens"):
        RaggedTokens.join(TEXTS, 1).pad()
    with pytest.raises(DataError, match="more than 48 bytes"):
        RaggedTokens.join([*TEXTS, [2]], 1)
