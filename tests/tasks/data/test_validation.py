"""Models are evaluated on a part of the training data."""

from __future__ import annotations

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.runs.recipe.given import build_recipe
from quorate.tasks.data.validation import evaluate_on_held_out
from tests.tiny import classes


@pytest.mark.integration
def test_each_training_sample_is_learnt_from_or_evaluated_and_no_test_sample_is():
    task = build_recipe("first_run", {}).task(None)
    held = build_recipe("first_run", {"task": {"name": "digits", "validation": 0.25}}).task(None)
    assert len(held.test) == round(0.25 * len(task.train))
    rows = {tuple(row) for row in torch.cat([held.train.x, held.test.x]).tolist()}
    assert rows == {tuple(row) for row in task.train.x.tolist()}
    assert not rows & {tuple(row) for row in task.test.x.tolist()}


@pytest.mark.parametrize("share", [0, 1, 2.5])
def test_a_share_that_leaves_nothing_is_refused(share):
    with pytest.raises(RecipeError, match="`validation` must be a fraction"):
        evaluate_on_held_out(classes(), share)


def test_data_without_rows_are_refused():
    with pytest.raises(RecipeError, match="leave out `validation`"):
        evaluate_on_held_out("a table of embeddings", 0.2)
