import torch

from quorate.tasks.language.model import Gpt
from quorate.tasks.language.packing import unpack
from quorate.tasks.language.tokens import Piece
from tests.tasks.language.packed_pieces import pack_documents, truncate_documents


def test_each_token_but_the_first_of_a_document_is_learnt_once():
    documents = [
        [Piece(list(range(start, start + size)), True)] for start, size in ((0, 3), (10, 25), (40, 8), (50, 1))
    ]
    found = pack_documents(documents, 8, 99)
    targets = found.x[:, 1:][found.y > 0]
    assert sorted(targets.tolist()) == [*range(1, 3), *range(11, 35), *range(41, 48)]
    assert torch.isclose(found.y.sum(), torch.tensor(float(len(found.y))))


def test_short_documents_share_sequences():
    assert len(pack_documents([[Piece([1, 2, 3], True)]] * 9, 8, 0).x) == 3


def test_packing_does_not_change_the_loss_of_a_document():
    torch.manual_seed(0)
    model = Gpt(2, 16, 2, 12, 0.0)
    first, second = [1, 2, 3, 4, 5], [6, 7, 8, 9, 10, 11]
    both = pack_documents([[Piece(first, True)], [Piece(second, True)]], 12, 0)
    alone = pack_documents([[Piece(second, True)]], 5, 0)
    together = model(both.x)[0][both.y[0] > 0]
    assert torch.allclose(together[:5], model(alone.x)[0], atol=1e-6)


def test_positions_restart_with_each_document():
    tokens, positions, sees = unpack(torch.tensor([[-2, 5, -4, 6, 7]]))
    assert tokens.tolist() == [[1, 5, 3, 6, 7]]
    assert positions.tolist() == [[0, 1, 0, 1, 2]]
    assert sees[0].int().tolist() == [
        [1, 0, 0, 0, 0],
        [1, 1, 0, 0, 0],
        [0, 0, 1, 0, 0],
        [0, 0, 1, 1, 0],
        [0, 0, 1, 1, 1],
    ]


def test_truncation_gives_one_sequence_per_document():
    found = truncate_documents([[Piece(list(range(10, 40)), True)], [Piece([1, 2, 3], True)]], 8, 99)
    assert found.x.tolist() == [[-11, *range(11, 19)], [-2, 2, 3, *[-100] * 6]]
    assert (found.y > 0).sum(dim=1).tolist() == [8, 2]
