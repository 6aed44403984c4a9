"""What `quorate check` refuses and prints about a task with encrypted proofs."""

from __future__ import annotations

import pytest

from quorate.core.errors import DataError, RecipeError
from quorate.runs.federation.checks.encrypted_proofs import check_task, describe_proofs
from quorate.runs.federation.client import partitioned_training
from tests.federated.encrypted_proofs.federation import make_recipe

pytestmark = pytest.mark.integration


def load(**changes):
    recipe = make_recipe(**changes)
    return recipe, partitioned_training(recipe, None, recipe.workers)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"task": {"name": "digits"}}, "10 outputs"),
        ({"task": {"hidden": 2000}}, "ciphertexts, but the limit is 512"),
        ({"early_stopping": {"metric": "accuracy"}}, "early stopping"),
    ],
)
def test_unsupported_tasks_are_refused(changes, why):
    with pytest.raises(RecipeError, match=why):
        check_task(*load(**changes))


def test_rows_that_are_not_standardised_are_refused():
    recipe, training = load()
    training.task.train.x.mul_(1000)
    with pytest.raises(DataError, match="client 0: "):
        check_task(recipe, training)


def test_the_limits_are_described():
    text = " ".join(text for _, text in describe_proofs(*load()))
    for words in (
        "signs at most 12",
        "probability of about 0.8 x",
        "not that they are true",
        "no third party has audited",
    ):
        assert words in text
    assert describe_proofs(*load(privacy={"secure_aggregation": True})) == []
