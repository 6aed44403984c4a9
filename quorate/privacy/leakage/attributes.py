"""Attribute inference: guess an unknown attribute of a person whose other data and label are known.

The guess is the value with the lowest loss, weighted by the value's frequency. Its accuracy on people who are not in
the training data reflects patterns in the population; only the excess is due to training. So the attack is measured on
both members and non-members.

Source: Yeom, Giacomelli, Fredrikson and Jha, "Privacy risk in machine learning: analyzing the connection to
overfitting", CSF 2018, section IV.A.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.privacy.leakage import Finding, Knowledge
from quorate.privacy.leakage.minimise import minimise
from quorate.privacy.leakage.roc import clopper_pearson
from quorate.privacy.leakage.sample_losses import adversary_training, per_sample_losses
from quorate.tasks import Data
from quorate.tasks.data.reading import load_into_memory

_MOST_VALUES = 1_000
_DECAY = 1e-4  # weight of the squared parameters of the logistic regression
_EVALUATIONS = 60  # of its loss


def attribute_inference(
    parameters: Tensor,
    knowledge: Knowledge,
    members: Data,
    others: Data,
    columns: Sequence[int],
    rand: Rand,
    *,
    name: str | None = None,
    party: str = "anyone with the model",
    public: Data | None = None,
) -> list[Finding]:
    """Infer a hidden attribute of training samples from the model, and of non-members for comparison.

    Args:
        parameters: (d,), parameters of the attacked model.
        knowledge: the recipe with which the model was trained.
        members: samples that the model was trained on, with inputs (n, features).
        others: samples of the same kind that it was not trained on; they define the attribute's possible values.
        columns: indices of the input columns that hold the attribute: one, or several for a one-hot encoding.
        rand: the adversary's random stream.
        name: name of the attribute in the findings; None: its column indices.
        party: the party that has the model.
        public: further samples, used to predict the attribute from the other columns without the model; None: only the
            frequency of its values is known.

    Returns:
        The accuracy for members and for non-members. The chance baseline guesses without the model: the most frequent
        value or, given public samples and if better, a prediction from the other columns and the label.

    Raises:
        DataError: if a column does not exist, or the attribute has fewer than 2 or more than 1,000 values.
        TaskError: if the model fails.
    """
    training = adversary_training(knowledge, others, rand)
    members = load_into_memory(members)
    others = load_into_memory(others)
    if public is not None:
        public = load_into_memory(public)
    features = others.x.shape[1] if others.x.dim() == 2 else 0
    if not columns or not all(0 <= column < features for column in columns):
        raise DataError(
            f"the inputs have no columns {list(columns)}: their shape is {tuple(others.x.shape)}",
            f"columns from 0 to {features - 1}"
            if features
            else "attribute inference needs tabular inputs of shape (n, features)",
        )
    places = torch.tensor(list(columns))
    values, counts = others.x[:, places].unique(dim=0, return_counts=True)
    if not 2 <= len(values) <= _MOST_VALUES:
        raise DataError(
            f"an attribute must have 2 to {_MOST_VALUES:,} distinct values, but columns {list(columns)} have"
            f" {len(values):,}",
            "choose a categorical column, or round the values",
        )
    surprise = -(counts / counts.sum()).log().double()
    frequent = values[counts.argmax()]
    predictors = None if public is None else _fit_baseline_predictors(public, places, values)
    found, attribute = [], name or f"column{'s' * (len(columns) > 1)} {', '.join(map(str, columns))}"
    for samples, whose in ((members, "a training sample"), (others, "another sample")):
        truth, costs = samples.x[:, places], surprise[:, None].expand(-1, len(samples))
        guessed = float((truth == frequent).all(1).double().mean())
        if predictors is not None:
            costs, informed = (-predict(samples).T for predict in predictors)
            guessed = max(guessed, float((values[informed.argmin(0)] == truth).all(1).double().mean()))
        shown = list[Tensor]()
        for value in values:
            x = samples.x.clone()
            x[:, places] = value
            shown.append(per_sample_losses(training, parameters, Data(x, samples.y)))
        right = int((values[(torch.stack(shown) + costs).argmin(0)] == truth).all(1).sum())
        value, low, high = clopper_pearson(right, len(samples))
        target = f"{attribute} of {whose}"
        found.append(Finding("attribute inference", party, target, "accuracy", value, guessed, low, high))
    return found


def _fit_baseline_predictors(public: Data, places: Tensor, values: Tensor) -> tuple[Callable[[Data], Tensor], ...]:
    """Fit two baselines that map samples to the log-probabilities (n, values) of the attribute, without the model.

    Both are multinomial logistic regressions. The first uses the other columns, the second also the label.
    """
    kept = torch.ones(public.x.shape[1], dtype=torch.bool)
    kept[places] = False
    target = torch.cdist(public.x[:, places].double(), values.double()).argmin(1)
    level, spread = public.x[:, kept].double().mean(0), public.x[:, kept].double().std(0).clamp_min(1e-6)

    def design_matrix(samples: Data, with_label: bool) -> Tensor:
        """Return the standardised other columns, a column of ones and, optionally, the label."""
        parts = [(samples.x[:, kept].double() - level) / spread, torch.ones(len(samples), 1, dtype=torch.float64)]
        if with_label:
            parts.append(samples.y.double().reshape(len(samples), -1))
        return torch.cat(parts, 1)

    def fit_predictor(with_label: bool) -> Callable[[Data], Tensor]:
        """Fit a logistic regression on the public samples, and return its log-probability function."""
        x = design_matrix(public, with_label)
        weights = torch.zeros(x.shape[1], len(values), dtype=torch.float64, requires_grad=True)

        def loss() -> Tensor:
            """Return the logistic regression's cross-entropy plus an L2 penalty."""
            return functional.cross_entropy(x @ weights, target) + _DECAY * weights.square().sum()

        minimise(loss, [weights], _EVALUATIONS)
        fixed = weights.detach()
        return lambda samples: (design_matrix(samples, with_label) @ fixed).log_softmax(1)

    return fit_predictor(False), fit_predictor(True)
