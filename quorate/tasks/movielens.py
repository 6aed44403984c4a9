"""Matrix factorisation of MovieLens ratings with dense embedding tables.

A batch touches few rows of the tables, but its gradient has all of them: messages grow with the number of users and
movies, whatever the batch size.

Source: Koren, Bell and Volinsky, "Matrix factorization techniques for recommender systems", IEEE Computer 42(8), 2009,
equations 4 and 5; the data: Harper and Konstan, "The MovieLens datasets: history and context", ACM TiiS 5(4), 2015.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import DataError, RecipeError
from quorate.tasks import Data, Task, TaskProperties
from quorate.tasks.common.signature import ENCODING, get_fitted
from quorate.tasks.data.linear_rows import require_l2
from quorate.tasks.data.stored import make_placeholders
from quorate.tasks.readers import LIMIT, find
from quorate.tasks.readers.ratings import read_ratings

INITIAL_STD = 0.1  # of the factors


class MatrixFactorization(nn.Module):
    """Predicted ratings, (n, 2) -> (n,): the mean, a bias per user and per movie, and p_user . q_movie."""

    def __init__(self, users: int, movies: int, dimension: int, mean: float) -> None:
        super().__init__()
        self.user_bias, self.movie_bias = nn.Embedding(users, 1), nn.Embedding(movies, 1)
        self.user, self.movie = nn.Embedding(users, dimension), nn.Embedding(movies, dimension)
        self.mean: Tensor
        self.register_buffer("mean", torch.tensor(mean))
        for bias in (self.user_bias, self.movie_bias):
            nn.init.zeros_(bias.weight)
        for factors in (self.user, self.movie):
            nn.init.normal_(factors.weight, std=INITIAL_STD)

    def forward(self, x: Tensor) -> Tensor:
        """Predict the ratings (n,) for pairs (n, 2) of user and movie indices."""
        user, movie = x[..., 0], x[..., 1]
        biases: Tensor = self.user_bias(user) + self.movie_bias(movie)
        fit: Tensor = (self.user(user) * self.movie(movie)).sum(dim=-1)
        return self.mean + biases.squeeze(-1) + fit


Factors = MatrixFactorization  # as models that version 0.1 has pickled name it


@TaskProperties(sample="one rating, not a user", has_category_weights=True)
def movielens(
    *,
    data: Path | None = None,
    file: str = "movielens/ratings.csv",
    dimension: int = 8,
    l2: float = 2e-4,
    test_ratings: int = 1,
) -> Task:
    """Predict the rating of a movie by a user, in stars; the loss is the squared error.

    Args:
        data: the data folder.
        file: inside the data folder, a `ratings.csv` of ml-latest-small or any other MovieLens data set in that format.
        dimension: length of the factor vectors p and q; the model has (users + movies) * (dimension + 1) parameters.
        l2: the coefficient of |parameters|^2 / 2 in the loss; the mean of the training ratings is not a parameter.
        test_ratings: number of ratings per user in the test set: the latest ones, but never all; ties in time are
        broken
            by the order in the file.

    Returns:
        A task with x (n, 2), int64, user and movie, both numbered from 0 in the order of their ids in the file;
        y (n,), float32, stars in [0.5, 5]; the user is the key, for partitions by user. The metric `rmse`, in stars,
        is over all test ratings, including movies without a training rating.

    Raises:
        RecipeError: if a number is out of range.
        DataError: if the file is missing or invalid, or no user has two ratings.
    """
    ratings, ids = _split_with_ids(data, file, dimension, l2, test_ratings)
    return Task(
        model=lambda: MatrixFactorization(ratings.users, ratings.movies, dimension, ratings.mean),
        loss=functional.mse_loss,
        train=ratings.train,
        test=ratings.test,
        metrics={"rmse": root_mean_squared_error},
        l2=l2,
        _fitted=lambda: {ENCODING: ids},
    )


class RatingSplit(NamedTuple):
    """Training and test ratings.

    Args:
        train: x (n, 2), user and movie, numbered from 0; y (n,), stars; the key is the user.
        test: the test ratings, in the same form.
        users: number of users.
        movies: number of movies.
        mean: the mean training rating, in stars.
    """

    train: Data
    test: Data
    users: int
    movies: int
    mean: float


def _split_with_ids(
    data: Path | None, file: str, dimension: int, l2: float, test_ratings: int
) -> tuple[RatingSplit, dict[str, Any]]:
    """Read ratings, and split them into training and test data; see `movielens`.

    Returns:
        The split, and the file's ids of the "users" and "movies" in the model's order.

    Raises:
        RecipeError: if a number is out of range.
        DataError: if the file is missing or invalid, or no user has two ratings.
    """
    require_l2(l2)
    if dimension < 1:
        raise RecipeError(f"`dimension` is the length of a factor, at least 1; got {dimension}", "dimension = 8")
    if test_ratings < 1:
        raise RecipeError(
            f"`test_ratings` is the number of test ratings per user, at least 1; got {test_ratings}",
            "test_ratings = 1",
        )
    placeholders = make_placeholders()
    if placeholders is not None:
        ids = get_fitted()[ENCODING]
        return RatingSplit(*placeholders, len(ids.get("users", ())), len(ids["movies"]), 0.0), ids
    path = find(data, file)
    ratings = read_ratings(path)
    users, user = ratings.user.unique(return_inverse=True)
    movies, movie = ratings.movie.unique(return_inverse=True)
    parameters = (len(users) + len(movies)) * (dimension + 1)
    if parameters * 4 > LIMIT:
        raise RecipeError(f"{parameters} parameters take more than {LIMIT} bytes", "dimension = 8")
    test = _mask_latest_ratings(user, ratings.time, test_ratings)
    if not test.any():
        raise DataError(
            f"`{path}` has no user with two ratings, one for training and one for the test", "use more ratings"
        )
    x, y = torch.stack([user, movie], dim=1), ratings.rating.float()
    split = RatingSplit(
        train=Data(x[~test], y[~test], key=user[~test]),
        test=Data(x[test], y[test], key=user[test]),
        users=len(users),
        movies=len(movies),
        mean=float(ratings.rating[~test].mean()),
    )
    return split, {"users": users.tolist(), "movies": movies.tolist()}


def root_mean_squared_error(output: Tensor, y: Tensor) -> float:
    """Return the root of the mean squared error, in the unit of y, at least 0.

    Args:
        output: (n,).
        y: (n,).
    """
    return float((output - y).double().square().mean().sqrt())


def _mask_latest_ratings(user: Tensor, time: Tensor, k: int) -> Tensor:
    """Return a mask (n,) of the last k ratings of each user, or of all but one if there are at most k."""
    order = time.argsort(stable=True)
    order = order[user[order].argsort(stable=True)]
    counts = user.bincount()
    ends = counts.cumsum(0)[user[order]]
    test = torch.empty(len(user), dtype=torch.bool)
    test[order] = ends - torch.arange(len(user)) <= (counts - 1).clamp_max(k)[user[order]]
    return test
