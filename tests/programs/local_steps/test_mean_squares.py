"""Reading and replacing pieces of Adam's mean squares."""

from __future__ import annotations

import torch

from quorate.programs._local_steps.mean_squares import Square, gather_squares, list_squares, load_squares, select_piece


def make_squares():
    """Return the entries 1 to 4 with a bias of 3/4, 6 to 8 with one of 1/2, and 9 to 11."""
    return [
        Square(1, torch.tensor([[3.0, 9.0], [6.0, 96.0]]).T, torch.tensor(2.0), 0.5),
        Square(6, torch.tensor([5.0, 7.0, 11.0]), torch.tensor(0.0), 0.5),
        Square(9, torch.ones(3), torch.tensor(1.0), 0.5),
    ]


def test_the_pieces_cover_all_entries_in_turn():
    assert [select_piece(11, each, 3) for each in range(2, 6)] == [slice(7, 11), slice(0, 3), slice(3, 7), slice(7, 11)]


def test_offsets_count_parameters_without_a_state():
    parameters = [torch.zeros(2, 3), torch.zeros(4), torch.zeros(1), torch.zeros(2)]
    adam = torch.optim.Adam(parameters[1:], betas=(0.8, 0.95))
    other = torch.optim.SGD(parameters)
    for optimizer in (adam, other):
        optimizer.state[parameters[1]] = {"exp_avg": 1, "exp_avg_sq": 2, "step": 3}
        optimizer.state[parameters[3]] = {"exp_avg": 4, "exp_avg_sq": 5, "step": 6}
    assert list_squares(adam, parameters) == [(6, 2, 3, 0.95), (11, 5, 6, 0.95)]
    assert list_squares(other, parameters) == []


def test_a_gathered_piece_has_no_bias_and_zeros_for_missing_states():
    gathered = gather_squares(make_squares(), slice(2, 8))
    assert gathered.dtype == torch.bfloat16
    assert gathered.tolist() == [8, 12, 128, 0, 10, 14]
    assert gather_squares([], slice(2, 4)).tolist() == [0, 0]


def test_a_loaded_piece_gets_the_workers_bias_and_falls_to_an_eighth_at_most():
    squares = make_squares()
    load_squares(squares, slice(2, 8), torch.tensor([255, 4, 8, 99, 2, 40], dtype=torch.bfloat16))
    assert [each.values.flatten().tolist() for each in squares] == [[3, 191.25, 3, 96 / 8], [1, 20, 11], [1, 1, 1]]
