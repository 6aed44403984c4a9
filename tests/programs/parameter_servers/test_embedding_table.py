from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.prng import Rand
from quorate.core.trees import leaf
from quorate.programs.parameter_servers.embedding_table import EmbeddingTable, initial_optimizer_state, step_rows
from quorate.tasks.embeddings.row_hashing import hashed_normal
from quorate.training.optimizer import Optimizer

WIDTH = 3


def first_rows(ids):
    return hashed_normal(ids, WIDTH, Rand(0))


BLANK = {"sum": torch.full((1, WIDTH), 0.5), "step": torch.tensor(0.0)}


class Slow:
    """A dictionary, to test the table against."""

    def __init__(self):
        self.rows, self.sums = {}, {}

    def touch(self, ids):
        for each in ids.tolist():
            self.rows.setdefault(each, first_rows(torch.tensor([each]))[0])
            self.sums.setdefault(each, torch.full((WIDTH,), 0.5))

    def read(self, ids):
        return torch.stack([self.rows.get(each, first_rows(torch.tensor([each]))[0]) for each in ids.tolist()])


id_lists = st.lists(st.sampled_from([0, 1, 5, 1 << 40, (1 << 62) - 1]) | st.integers(0, 200), min_size=1, unique=True)


@pytest.mark.integration
@given(turns=st.lists(st.tuples(id_lists, st.booleans()), max_size=12))
def test_is_a_dictionary_of_rows_and_their_state(turns):
    table, slow = EmbeddingTable(first_rows, BLANK), Slow()
    for turn, (drawn, saved) in enumerate(turns):
        ids = torch.tensor(drawn)
        assert torch.equal(table.read(ids), slow.read(ids))
        slow.touch(ids)
        places = table.touch(ids)
        rows, state = table.at(places)
        assert torch.equal(rows, slow.read(ids))
        sums = state.get("sum", torch.full_like(rows, 0.5))
        assert torch.equal(sums, torch.stack([slow.sums[each] for each in drawn]))
        table.write(places, rows + turn, {"sum": sums * 2, "step": torch.tensor(float(turn))})
        for each, row, total in zip(drawn, rows + turn, sums * 2, strict=True):
            slow.rows[each], slow.sums[each] = row, total
        if saved:
            table = EmbeddingTable(first_rows, BLANK, table.snapshot())
        assert set(table.ids.tolist()) == slow.rows.keys()
        assert leaf(table.at(places)[1], "step") == turn


@pytest.mark.integration
def test_memory_is_proportional_to_the_touched_rows():
    table = EmbeddingTable(first_rows, BLANK)
    for first in range(0, 100_000, 1000):
        table.touch(torch.arange(first, first + 1000) * 1_000_003)
    assert len(table) == 100_000
    held = [table._ids, table._rows, table._slots]
    assert sum(each.numel() * each.element_size() for each in held) < 100_000 * 2 * (8 + 4 * WIDTH + 2 * 16)
    everything = torch.arange(0, 100_000) * 1_000_003
    assert torch.equal(table.read(everything), first_rows(everything))


def test_a_snapshot_does_not_change_any_more():
    table = EmbeddingTable(first_rows, BLANK)
    places = table.touch(torch.tensor([4, 9]))
    taken = table.snapshot()
    table.write(places, torch.zeros(2, WIDTH), {})
    assert torch.equal(leaf(taken, "rows"), first_rows(torch.tensor([4, 9])))


def test_a_new_row_has_the_state_that_a_gradient_of_zero_leaves():
    like = torch.zeros(0, 2)
    adagrad = initial_optimizer_state(Optimizer("adagrad", {"initial_accumulator_value": 0.25}), like)
    assert torch.equal(leaf(adagrad, "sum"), torch.full((1, 2), 0.25))
    assert initial_optimizer_state(Optimizer("sgd", {"lr": 0.1}), like) == {}
    momentum = initial_optimizer_state(Optimizer("sgd", {"lr": 0.1, "momentum": 0.9, "weight_decay": 1.0}), like)
    assert torch.equal(leaf(momentum, "momentum_buffer"), torch.zeros(1, 2))


def test_an_update_of_no_rows_still_counts():
    adam, none = Optimizer("adam"), torch.zeros(0, 2)
    _, state = step_rows(adam, none, none.clone(), {}, 1.0)
    _, state = step_rows(adam, none, none.clone(), state, 1.0)
    assert leaf(state, "step") == 2
