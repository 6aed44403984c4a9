"""Samples that only the user's code can stack."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import quorate
from quorate.tasks.data.rows import UnequalShapes
from quorate.tasks.own_training.data_forms import read_data

FORMS = {
    "mapping": lambda ids, label: {"input_ids": ids, "label": label},
    "pair of tensors": lambda ids, label: (torch.tensor(ids), label),
    "pair of lists": lambda ids, label: (ids, label),
    "arrays": lambda ids, label: {"audio": np.array(ids), "label": label},
    "no labels": lambda ids, label: {"input_ids": ids},
    "labels of tokens": lambda ids, label: {"input_ids": ids, "labels": ids},
    "tensors of labels": lambda ids, label: (torch.tensor(ids), torch.tensor(ids)),
    "multiple choice": lambda ids, label: {"input_ids": [ids, ids[1:]], "label": label},
    "objects": lambda ids, label: (set(ids), label),
}


def make_rows(form):
    return [FORMS[form]([1 + i % 2] * (2 + i % 5), i % 2) for i in range(40)]


def evaluate(model, rows):
    return model.weight.square().sum()


def fit(model, rows):
    model.weight.data /= 2
    return 1.0


def make_model():
    return nn.EmbeddingBag.from_pretrained(torch.ones(3, 2), freeze=False)


@pytest.mark.parametrize("form", list(FORMS)[:4])
def test_labels_are_read_without_stacking_the_inputs(form):
    assert read_data(make_rows(form), "train")[0].y.tolist() == [0, 1] * 20


@pytest.mark.parametrize("form", ["no labels", "labels of tokens", "multiple choice", "objects"])
def test_rows_without_known_labels_have_one_class(form):
    assert read_data(make_rows(form), "train")[0].y.tolist() == [0] * 40


def test_sequences_of_labels_are_refused_as_classes():
    with pytest.raises(UnequalShapes, match="one class for each sample"):
        _ = read_data(make_rows("tensors of labels"), "train")[0].y


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_a_federation_finishes(form, tmp_path):
    rows = make_rows(form)
    task = quorate.own_training(make_model, fit, rows[:30], rows[30:], evaluate=evaluate)
    run = quorate.simulate(task, workers=2, program="federated", rounds=2, out=tmp_path / "run")
    assert run.loss == pytest.approx(6 / 16)


@pytest.mark.integration
def test_a_given_loss_is_evaluated_row_by_row(tmp_path):
    rows = make_rows("mapping")
    task = quorate.own_training(make_model, fit, rows[:30], rows[30:], loss=functional.cross_entropy)
    run = quorate.simulate(task, workers=2, program="federated", rounds=2, out=tmp_path / "run")
    assert run.loss == pytest.approx(np.log(2))
