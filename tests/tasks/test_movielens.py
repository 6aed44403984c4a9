from __future__ import annotations

import pytest
import torch

from quorate.core.errors import DataError, RecipeError
from quorate.core.prng import Rand
from quorate.tasks.movielens import MatrixFactorization, movielens, root_mean_squared_error
from quorate.tasks.partitions.natural import natural
from quorate.training.batched_gradients import compute_vectorised
from quorate.training.training import Training
from tests.tasks.learning import measures_after, shuffled
from tests.tasks.movielens_file import FILE, write


@pytest.fixture
def folder(tmp_path):
    """Seven users with tastes of two kinds, who rate eleven movies of two kinds."""
    return write(
        tmp_path, *((10 + u, 100 + m, 5 if (u + m) % 2 else 1, (3 * m + u) % 11) for u in range(7) for m in range(11))
    )


def test_users_and_movies_are_numbered_in_the_order_of_their_numbers(tmp_path):
    task = movielens(data=write(tmp_path, (9, 70, 3, 1), (2, 50, 4, 1), (9, 50, 5, 2), (2, 90, 1, 2)))
    assert task.train.x.tolist() == [[1, 1], [0, 0]]
    assert task.train.y.tolist() == [3, 4]
    assert task.train.key.tolist() == [1, 0]
    assert task.test.x.tolist() == [[1, 0], [0, 2]]


def test_the_last_ratings_in_time_are_the_test(tmp_path):
    write(tmp_path, (1, 1, 1, 30), (1, 2, 2, 10), (1, 3, 3, 20), (2, 4, 4, 5), (3, 5, 1, 7), (3, 6, 2, 7))
    assert movielens(data=tmp_path).test.y.tolist() == [1, 2]
    assert movielens(data=tmp_path, test_ratings=2).test.y.tolist() == [1, 3, 2]
    task = movielens(data=tmp_path, test_ratings=9)
    assert task.test.y.tolist() == [1, 3, 2]
    assert task.train.y.tolist() == [2, 4, 1]


def test_predictions_are_the_formula():
    torch.manual_seed(0)
    model = MatrixFactorization(3, 4, 5, 3.5)
    for bias in (model.user_bias, model.movie_bias):
        torch.nn.init.normal_(bias.weight)
    for u, m in ((0, 3), (2, 0)):
        dot = model.user.weight[u] @ model.movie.weight[m]
        slow = 3.5 + model.user_bias.weight[u] + model.movie_bias.weight[m] + dot
        assert torch.allclose(model(torch.tensor([[u, m]])), slow)


def test_starts_at_the_mean_of_the_training_ratings(folder):
    task = movielens(data=folder, dimension=3)
    model = task.model()
    assert sum(p.numel() for p in model.parameters()) == (7 + 11) * (3 + 1)
    assert float(model.mean) == pytest.approx(float(task.train.y.mean()))
    assert root_mean_squared_error(torch.tensor([1.0, 5.0]), torch.tensor([2.0, 2.0])) == pytest.approx(5**0.5)


def test_gradients_are_dense_and_the_same_vectorised(folder):
    training = Training(movielens(data=folder), natural, 3, Rand(0))
    parameters = training.initial()
    batches = [training.batch(rank, 0, 8) for rank in range(3)]
    slow = [training.gradient(parameters, batch) for batch in batches]
    fast = compute_vectorised(training.gradient, [(parameters, batch) for batch in batches])
    assert all(gradient.layout is torch.strided and gradient.shape == parameters.shape for _, gradient in slow)
    assert all(torch.allclose(a[1], b[1], atol=1e-6) for a, b in zip(slow, fast, strict=True))


def test_a_worker_holds_whole_users(folder):
    task = movielens(data=folder)
    shards = natural(task.train, 7, Rand(0))
    assert sorted(len(task.train.key[shard].unique()) for shard in shards) == [1] * 7


@pytest.mark.integration
def test_user_factors_are_learned(folder):
    task = movielens(data=folder, dimension=2, test_ratings=2)
    assert measures_after(task, [torch.arange(63)] * 300, lr=0.05)["rmse"] < 0.5


@pytest.mark.parametrize(
    ("changed", "says"),
    [
        ({"dimension": 0}, "`dimension` is the length of a factor, at least 1; got 0"),
        ({"dimension": 10**9}, "18000000018 parameters take more than 4294967296 bytes"),
        ({"test_ratings": 0}, "`test_ratings` is the number of test ratings per user, at least 1; got 0"),
        ({"l2": float("inf")}, "`l2` is the weight of |parameters|^2 / 2, at least 0; got inf"),
    ],
)
def test_refuses_numbers_out_of_range(changed, says, folder):
    with pytest.raises(RecipeError) as error:
        movielens(data=folder, **changed)
    assert error.value.problem == says


def test_ratings_without_a_test_set_are_refused(tmp_path):
    with pytest.raises(DataError) as error:
        movielens(data=write(tmp_path, (1, 1, 3, 1), (2, 1, 3, 1)))
    assert error.value.problem == (
        f"`{tmp_path / FILE}` has no user with two ratings, one for training and one for the test"
    )


def test_a_missing_file_is_named(tmp_path):
    with pytest.raises(DataError) as error:
        movielens(data=tmp_path)
    assert error.value.problem == f"data folder `{tmp_path}` holds no `{FILE}`"


@pytest.mark.integration
@pytest.mark.data(FILE)
def test_movielens_beats_the_mean(data_folder):
    task = movielens(data=data_folder, test_ratings=5)
    assert (len(task.train), len(task.test)) == (100_836 - 3050, 3050)
    assert len(task.test.key.unique()) == len(task.train.key.unique()) == 610
    assert int(torch.cat([task.train.x, task.test.x])[:, 1].max()) == 9723
    assert task.metrics["rmse"](task.train.y.mean().expand(3050), task.test.y) > 1.1
    assert measures_after(task, shuffled(97_786, 1000) * 2, lr=0.01)["rmse"] < 0.97
