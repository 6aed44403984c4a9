from __future__ import annotations

import math

import pytest
import torch

from quorate.core.errors import DataError, RecipeError
from quorate.core.prng import Rand
from quorate.tasks.clicks import FactorizationMachine, area_under_curve, clicks, log_loss, read_rows
from quorate.tasks.partitions.iid import iid
from quorate.training.batched_gradients import compute_vectorised
from quorate.training.training import Training
from tests.tasks.learning import measures_after, shuffled

CRITEO = "clicks/criteo-tiny/train.tiny.csv"
TRAIN, TEST = (f"clicks/ipinyou-sample/{part}.fm.txt.gz" for part in ("train", "test"))
SMALL = {"file": "a.txt", "bits": 6, "factors": 3}


@pytest.fixture
def folder(tmp_path):
    """Rows of three features, the first of which gives the click away."""
    lines = [f"{int(i % 3 == 0)} {i % 3}:1 {10 + i % 5}:1 {20 + i % 7}:1\n" for i in range(100)]
    (tmp_path / "a.txt").write_text("".join(lines))
    return tmp_path


def test_pairs_of_features_multiply_as_defined():
    torch.manual_seed(0)
    model = FactorizationMachine(4, 5, -1.5)
    torch.nn.init.normal_(model.weight.weight)
    x = torch.tensor([[0, 3, 9], [15, 15, 2]])
    w, v = model.weight.weight[:, 0], model.factors.weight
    slow = [
        -1.5 + sum(w[i] for i in row) + sum(v[row[i]] @ v[row[j]] for j in range(3) for i in range(j))
        for row in x.tolist()
    ]
    assert torch.allclose(model(x), torch.stack(slow), atol=1e-6)


def test_last_fifth_of_the_rows_is_the_test_set(folder):
    task, whole = clicks(data=folder, **SMALL), read_rows(folder, "a.txt", 6)
    assert (len(task.train), len(task.test)) == (80, 20)
    assert torch.equal(torch.cat([task.train.x, task.test.x]), whole.x)
    assert whole.y.tolist() == [float(i % 3 == 0) for i in range(100)]


def test_a_file_of_test_rows_is_taken_whole(folder):
    task = clicks(data=folder, test_file="a.txt", **SMALL)
    assert (len(task.train), len(task.test)) == (100, 100)


@pytest.mark.parametrize(
    ("model", "parameters"), [("logistic_regression", 64 + 1), ("factorisation_machine", 64 * (1 + 3) + 1)]
)
def test_initial_predictions_equal_the_click_rate(model, parameters, folder):
    task = clicks(data=folder, model=model, **SMALL)
    module = task.model()
    assert sum(p.numel() for p in module.parameters()) == parameters
    share = 27 / 80
    assert torch.allclose(module(task.test.x), torch.tensor(math.log(share / (1 - share))), atol=0.01)


@pytest.mark.parametrize("model", ["logistic_regression", "factorisation_machine"])
def test_gradients_are_dense_and_the_same_vectorised(model, folder):
    training = Training(clicks(data=folder, model=model, **SMALL), iid, 2, Rand(0))
    parameters = training.initial()
    batches = [training.batch(rank, 0, 8) for rank in range(2)]
    slow = [training.gradient(parameters, batch) for batch in batches]
    fast = compute_vectorised(training.gradient, [(parameters, batch) for batch in batches])
    assert all(gradient.shape == parameters.shape for _, gradient in slow)
    assert all(torch.allclose(a[1], b[1], atol=1e-6) for a, b in zip(slow, fast, strict=True))


@pytest.mark.integration
@pytest.mark.parametrize("model", ["logistic_regression", "factorisation_machine"])
def test_a_feature_that_gives_the_click_away_is_learned(model, folder):
    task = clicks(data=folder, model=model, **SMALL)
    measured = measures_after(task, [torch.arange(80)] * 60, lr=0.1)
    assert measured["auc"] == 1
    assert measured["log_loss"] < 0.2


def test_metrics_are_the_definitions():
    output, y = torch.tensor([0.5, -1.0, 0.5, 3.0]), torch.tensor([1.0, 0.0, 0.0, 0.0])
    pairs = [
        (a, b) for a, hit in zip(output, y, strict=True) if hit for b, other in zip(output, y, strict=True) if not other
    ]
    assert area_under_curve(output, y) == sum(float(a > b) + float(a == b) / 2 for a, b in pairs) / len(pairs)
    chances = [1 / (1 + math.exp(-value)) for value in output.tolist()]
    likely = [chance if hit else 1 - chance for chance, hit in zip(chances, y.tolist(), strict=True)]
    assert log_loss(output, y) == pytest.approx(-sum(map(math.log, likely)) / 4)
    assert log_loss(torch.tensor([-1000.0]), torch.tensor([1.0])) == 1000


@pytest.mark.parametrize(
    ("changed", "says"),
    [
        ({"bits": 23}, "a table has 2**bits rows, with `bits` from 1 to 22; got 23"),
        ({"factors": 0}, "`factors` is the length of a row's factor vector, at least 1; got 0"),
        ({"bits": 22, "factors": 256}, "2**22 rows of 257 values take more than 4294967296 bytes"),
        ({"l2": -1.0}, "`l2` is the weight of |parameters|^2 / 2, at least 0; got -1.0"),
    ],
)
def test_refuses_numbers_out_of_range(changed, says, folder):
    with pytest.raises(RecipeError) as error:
        clicks(data=folder, **SMALL | changed)
    assert error.value.problem == says


def test_refuses_rows_of_one_class(folder):
    (folder / "b.txt").write_text("0 0:1 10:1 20:1\n" * 9)
    with pytest.raises(DataError) as error:
        clicks(data=folder, test_file="b.txt", **SMALL)
    assert error.value.problem == "`b.txt`: 0 of the 9 test rows are clicks, but both classes are needed"


def test_refuses_test_rows_of_another_kind(folder):
    (folder / "b.txt").write_text("0 0:1 10:1\n1 0:1 10:1\n")
    with pytest.raises(DataError) as error:
        clicks(data=folder, test_file="b.txt", **SMALL)
    assert error.value.problem == "`a.txt` has 3 features per row, but `b.txt` has 2"


def test_a_missing_file_is_named(tmp_path):
    with pytest.raises(DataError) as error:
        clicks(data=tmp_path)
    assert str(error.value) == (
        f"data folder `{tmp_path}` holds no `{CRITEO}`\nhint: put the file there, or give another --data FOLDER"
    )


def test_a_large_table_costs_no_memory(folder):
    whole = read_rows(folder, "a.txt", 62)
    assert len(whole.x.unique()) == 3 + 5 + 7
    assert 2**40 < int(whole.x.max()) < 2**62


@pytest.mark.integration
@pytest.mark.data(CRITEO)
def test_criteo_beats_the_constant_click_rate_baseline(data_folder):
    task = clicks(data=data_folder, bits=12)
    assert int(task.train.y.sum() + task.test.y.sum()) == 418
    assert (task.train.x.shape, task.test.x.shape) == ((1599, 39), (400, 39))
    ignorant = log_loss(task.train.y.mean().logit().expand(400), task.test.y)
    measured = measures_after(task, shuffled(1599, 200) * 2, lr=0.005)
    assert measured["auc"] > 0.64
    assert measured["log_loss"] < ignorant - 0.015


@pytest.mark.slow
@pytest.mark.data(TRAIN, TEST)
def test_reads_the_sample_of_ipinyou(data_folder):
    task = clicks(data=data_folder, file=TRAIN, test_file=TEST, bits=20)
    assert (task.train.x.shape, task.test.x.shape) == ((26_773, 16), (21_150, 16))
    assert (int(task.train.y.sum()), int(task.test.y.sum())) == (255, 50)
    assert len(read_rows(data_folder, TRAIN, 62).x.unique()) == 14_745
