"""Matrix factorisation of MovieLens ratings with one client per user: movie factors are shared, user factors private.

The user's vector and bias are separate parameters, `user` and `user_bias`. With these as `personal_layers` of `fed_per`
or `fed_rep`, they stay on the user's client, and only movie factors are sent.

Source: Singhal, Sidahmed, Garrett, Wu, Rush and Prakash, "Federated reconstruction: partially local federated
learning", NeurIPS 2021, section 5, its model of MovieLens; Koren, Bell and Volinsky, "Matrix factorization techniques
for recommender systems", IEEE Computer 42(8), 2009, equations 4 and 5.
"""

from __future__ import annotations

from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.tasks import Data, Task, TaskProperties
from quorate.tasks.common.signature import ENCODING
from quorate.tasks.movielens import INITIAL_STD, _split_with_ids, root_mean_squared_error


class SingleUserFactorization(nn.Module):
    """Predicted ratings of one user, (n,) -> (n,): the mean, two biases, and p_user . q_movie."""

    def __init__(self, movies: int, dimension: int, mean: float) -> None:
        super().__init__()
        self.user, self.user_bias = nn.Parameter(torch.zeros(dimension)), nn.Parameter(torch.zeros(()))
        self.movie, self.movie_bias = nn.Embedding(movies, dimension), nn.Embedding(movies, 1)
        self.mean: Tensor
        self.register_buffer("mean", torch.tensor(mean))
        nn.init.normal_(self.movie.weight, std=INITIAL_STD)
        nn.init.zeros_(self.movie_bias.weight)

    def forward(self, x: Tensor) -> Tensor:
        """Predict the user's ratings (n,) for movie indices (n,)."""
        bias: Tensor = self.movie_bias(x).squeeze(-1)
        fit: Tensor = self.movie(x) @ self.user
        return self.mean + self.user_bias + bias + fit


Taste = SingleUserFactorization  # as models that version 0.1 has pickled name it


@TaskProperties(sample="one rating, not a user", has_category_weights=True)
def movielens_user(
    *,
    data: Path | None = None,
    file: str = "movielens/ratings.csv",
    dimension: int = 8,
    l2: float = 2e-4,
    test_ratings: int = 1,
) -> Task:
    """Predict the rating of a movie by this user, in stars; the loss is the squared error.

    An unknown user, such as that of the server's model, has the vector 0.

    Args:
        data: the data folder.
        file: path of the ratings file, relative to the data folder, as for `movielens`.
        dimension: length of the factor vectors; the model has (movies + 1) * (dimension + 1) parameters.
        l2: the coefficient of |parameters|^2 / 2 in the loss.
        test_ratings: number of ratings per user in the test set: the latest ones, but never all.

    Returns:
        A task with x (n,), int64, movies, numbered from 0 in the order of their ids in the file; y (n,), float32,
        stars in [0.5, 5]; the user is the key, for one client per user. The metric `rmse` is in stars.

    Raises:
        RecipeError: if a number is out of range.
        DataError: if the file is missing or invalid, or no user has two ratings.
    """
    ratings, ids = _split_with_ids(data, file, dimension, l2, test_ratings)
    return Task(
        model=lambda: SingleUserFactorization(ratings.movies, dimension, ratings.mean),
        loss=functional.mse_loss,
        train=_drop_user_column(ratings.train),
        test=_drop_user_column(ratings.test),
        metrics={"rmse": root_mean_squared_error},
        l2=l2,
        _fitted=lambda: {ENCODING: {"movies": ids["movies"]}},
    )


def _drop_user_column(data: Data) -> Data:
    """Return the ratings with only the movie index as the input."""
    if data.absent:
        return data
    return Data(data.x[:, 1].contiguous(), data.y, data.key)
