from __future__ import annotations

import math

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.tasks.clicks import FactorizationMachine, clicks
from quorate.tasks.sparse_clicks import initial_rows, log_odds, sparse_clicks

SMALL = {"file": "a.txt", "bits": 6, "factors": 3}
CRITEO = "clicks/criteo-tiny/train.tiny.csv"


@pytest.fixture
def folder(tmp_path):
    lines = [f"{int(i % 3 == 0)} {i % 3}:1 {10 + i % 5}:1 {20 + i % 7}:1\n" for i in range(100)]
    (tmp_path / "a.txt").write_text("".join(lines))
    return tmp_path


@pytest.mark.parametrize("factors", [0, 5])
def test_is_the_dense_model_on_rows_of_its_tables(factors):
    torch.manual_seed(0)
    dense = FactorizationMachine(4, factors, -1.5)
    torch.nn.init.normal_(dense.weight.weight)
    x = torch.tensor([[0, 3, 9], [15, 15, 2]])
    bias = torch.zeros(1, 1 + factors)
    bias[0, 0] = -1.5
    tables = [dense.weight.weight] + ([dense.factors.weight] if factors else [])
    rows = torch.cat([torch.cat(tables, dim=1), bias])
    with_bias = torch.cat([x, torch.full((2, 1), 16)], dim=1)
    torch.testing.assert_close(log_odds(rows, with_bias), dense(x))


def test_a_bias_has_no_factors_and_keeps_none(folder):
    task = sparse_clicks(data=folder, **SMALL)
    ids, x = task.train.x.unique(return_inverse=True)
    rows = task.initial(ids, Rand(0)).requires_grad_()
    assert ids[-1] == 64
    assert math.isclose(rows[-1, 0].item(), math.log(27 / 53), rel_tol=1e-6)
    assert torch.equal(rows[-1, 1:], torch.zeros(3))
    task.loss(task.model(rows, x), task.train.y).backward()
    assert torch.equal(rows.grad[-1, 1:], torch.zeros(3))
    assert rows.grad[-1, 0] != 0


def test_sparse_task_has_the_samples_and_initialization_of_the_dense_one(folder):
    sparse, dense = sparse_clicks(data=folder, **SMALL), clicks(data=folder, **SMALL)
    for one, other in ((sparse.train, dense.train), (sparse.test, dense.test)):
        assert torch.equal(one.x[:, :-1], other.x)
        assert torch.equal(one.y, other.y)
    assert (sparse.rows, sparse.width) == (65, 4)
    rows = initial_rows(torch.arange(64), Rand(3), bits=6, factors=3, bias=1.0)
    assert torch.equal(rows[:, 0], torch.zeros(64))
    assert float(rows[:, 1:].std()) == pytest.approx(0.01, rel=0.2)


def test_a_large_table_costs_no_memory(folder):
    task = sparse_clicks(data=folder, **SMALL | {"bits": 62})
    assert task.rows == 2**62 + 1
    assert len(task.train.x.unique()) == 3 + 5 + 7 + 1
    assert sparse_clicks(data=folder, **SMALL | {"model": "logistic_regression"}).width == 1


@pytest.mark.parametrize("changed", [{"bits": 63}, {"factors": 0}, {"l2": -1.0}])
def test_refuses_numbers_out_of_range(changed, folder):
    with pytest.raises(RecipeError):
        sparse_clicks(data=folder, **SMALL | changed)


@pytest.mark.integration
@pytest.mark.data(CRITEO)
def test_reads_criteo_into_a_table_of_a_billion_rows(data_folder):
    task = sparse_clicks(data=data_folder, bits=30)
    assert task.train.x.shape == (1599, 40)
    assert int(task.train.x.max()) == 2**30
    assert len(task.train.x.unique()) > 10_000
