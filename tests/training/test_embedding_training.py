from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from quorate.core.errors import DataError
from quorate.tasks import Data
from quorate.tasks.embeddings import Rows
from quorate.training.embedding_training import TableLayout
from quorate.training.gradient import TaskError
from tests.tasks.embeddings.tables import gradient_of, table_task, table_training, whole


@pytest.mark.parametrize("servers", [1, 3])
@pytest.mark.parametrize("batch", [6, "full"])
def test_a_gradient_is_that_of_the_whole_table_on_the_touched_rows(servers, batch):
    made = table_training()
    table = whole(made)
    for rank, step in ((0, 0), (1, 3), (2, 50)):
        touched = made.batch(rank, step, batch, servers)
        ids = torch.cat(touched.ids)
        _, gradient = made.gradient(table[ids], touched)
        expected, rows = gradient_of(made, table, rank, step, batch)
        assert torch.equal(ids.sort().values, rows)
        torch.testing.assert_close(gradient, expected[ids])
        assert touched.size == len(touched.y) == len(touched.x)


def test_an_evaluation_accepts_the_rows_of_the_test_or_all_touched_ones():
    made = table_training()
    table = whole(made)
    ids = torch.arange(0, made.task.rows, 3)
    table[ids] += 1.0
    measured = made.evaluate(Rows(ids, table[ids]))
    assert measured == made.evaluate(table[made.test_ids])
    test = made.task.test
    assert measured["test_loss"] == pytest.approx(float(made.task.loss(made.task.model(table, test.x), test.y)))
    assert made.evaluate(Rows(ids[:0], table[:0])) == made.evaluate(whole(made)[made.test_ids])


def test_a_loss_that_is_not_finite_and_a_model_that_fails_are_named():
    made = table_training(replace(table_task(), loss=lambda output, y: output.sum() * float("nan")))
    touched = made.batch(0, 0, 4, 1)
    with pytest.raises(TaskError, match="the loss is not finite"):
        made.gradient(made.initial(touched.ids[0]), touched)
    made = table_training(replace(table_task(), model=lambda rows, x: rows[x + 10**6].sum()))
    with pytest.raises(TaskError, match="the model or its loss failed: IndexError"):
        made.gradient(made.initial(touched.ids[0]), touched)


@pytest.mark.parametrize(
    ("x", "says"),
    [
        (torch.zeros(3, 2), r"must be ids, int64 \(n, fields\), got torch.float32 \(3, 2\)"),
        (torch.zeros(3, dtype=torch.int64), r"got torch.int64 \(3,\)"),
        (torch.tensor([[0, 1024]]), "have ids from 0 to 1024, but the table has 1024 rows"),
        (torch.tensor([[-1, 3]]), "have ids from -1 to 3, but the table has 1024 rows"),
    ],
)
def test_samples_must_be_ids(x, says):
    with pytest.raises(DataError, match=says):
        replace(table_task(), test=Data(x, torch.zeros(len(x))))


def test_table_layout_exposes_ids_and_rows():
    rows = Rows(torch.tensor([3]), torch.zeros(1, 2))
    layout = TableLayout(1 << 30, 2)
    assert layout.numel == 1 << 31
    assert layout.views(rows) == {"ids": rows.ids, "rows": rows.rows}
