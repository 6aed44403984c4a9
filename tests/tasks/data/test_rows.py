from __future__ import annotations

import random
from collections import UserDict

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, default_collate

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.tasks import Task
from quorate.tasks.data import samples
from tests.tiny import training

IDS = [[i, 1, 2] for i in range(4)]
COLUMNS = {"input_ids": IDS, "attention_mask": [[1, 1, 0]] * 4, "label": [0, 1, 0, 1]}
ROWS = [dict(zip(COLUMNS, row, strict=True)) for row in zip(*COLUMNS.values(), strict=True)]


def task_of(train, test=None, model=lambda: nn.Linear(1, 1)):
    return Task(model, nn.CrossEntropyLoss(), train, train if test is None else test)


def batch_of(data, seed=0):
    return data.take(torch.arange(len(data)), Rand(seed))


@pytest.mark.parametrize(
    "given",
    [
        ROWS,
        DataLoader(ROWS),
        [{name: np.array(value) for name, value in row.items()} for row in ROWS],
        [row | {"text": "a b", "words": ["a", "b"], "source": None} for row in ROWS],
        UserDict(COLUMNS),
        (UserDict({name: torch.tensor(COLUMNS[name]) for name in ("input_ids", "attention_mask")}), COLUMNS["label"]),
        {"train": ROWS, "validation": ROWS},
    ],
)
def test_tokenized_rows_become_tensors(given):
    task = task_of(given)
    for data in (task.train, task.test):
        x, y = batch_of(data)
        assert {name: each.tolist() for name, each in x.items()} | {"label": y.tolist()} == COLUMNS


def test_columns_that_are_left_out_are_named():
    assert task_of([row | {"text": "a"} for row in ROWS], ROWS).notes == (
        "`train`: non-numeric columns are not passed to the model: `text`",
    )


@pytest.mark.parametrize(
    ("given", "hint"),
    [
        ([{"input_ids": [1] * n, "label": 0} for n in (1, 2)], "DataCollatorWithPadding(tokenizer)"),
        ([{"input_ids": [1] * n, "labels": [1] * n} for n in (1, 2)], "DataCollatorForSeq2Seq(tokenizer)"),
        ([{"input_ids": [1], "tags": [1] * n, "label": 0} for n in (1, 2)], "remove_columns(['tags'])"),
        ([{"input_ids": [1], "label": "good"}], 'class_encode_column("label")'),
        ([{"input_ids": [1]}], "DataCollatorForLanguageModeling(tokenizer, mlm=False)"),
        ({"train": ROWS, "test": ROWS, "validation": ROWS}, 'dataset["validation"]'),
        ({"train": ROWS}, "train_test_split"),
    ],
)
def test_rows_that_cannot_be_used_are_refused_with_a_hint(given, hint):
    with pytest.raises(DataError) as error:
        batch_of(task_of(given).train)
    assert hint in error.value.hint


@pytest.mark.parametrize("draw", [random.random, np.random.rand, lambda: float(torch.rand(()))])
def test_a_random_collator_draws_from_the_seed_of_its_batch(draw):
    data = task_of(DataLoader([0, 1], collate_fn=lambda _: default_collate([(draw(), 0)]))).train
    first, other, again = (float(batch_of(data, seed)[0]) for seed in (0, 1, 0))
    assert first == again != other


class Stream(IterableDataset):
    def __init__(self, length):
        self.length = length

    def __iter__(self):
        return ((torch.zeros(8), 0) for _ in range(self.length))


def test_an_iterable_data_set_is_read_once_if_it_fits_into_memory(monkeypatch):
    monkeypatch.setattr(samples, "_MOST_HELD", 10_000)
    assert "its 70 samples were read once" in task_of(Stream(70)).notes[0]
    with pytest.raises(DataError, match=r"iterable data set of more than \d GiB"):
        task_of(Stream(10**12))


def test_settings_of_a_loader_that_are_not_used_are_named():
    loader = DataLoader(ROWS, batch_size=3, drop_last=True)
    train, test = task_of(loader).notes
    assert train.startswith(
        "ignored options of the DataLoader of `train`: batch_size=3, shuffle=False, drop_last=True."
    )
    assert test.endswith("drop_last=True. All 4 samples are evaluated")


@pytest.mark.parametrize("is_training", [False, True])
def test_a_model_in_evaluation_mode_is_named(is_training):
    task = task_of(ROWS, model=lambda: nn.Sequential(nn.Linear(1, 1), nn.Dropout()).train(is_training))
    notes = training(task, size=1).task.notes
    assert [note.split(",")[0] for note in notes] == (
        [] if is_training else ["the model is trained in evaluation mode"]
    )
