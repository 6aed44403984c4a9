"""Damaged samples: listed before a run, and left out on every engine alike."""

from __future__ import annotations

import json

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, Dataset, SequentialSampler

from quorate.core.errors import DataError, QuorateWarning, RecipeError
from quorate.core.prng import Rand
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import resolve
from quorate.runs.report.additions import skipped
from quorate.runs.report.run_record import load
from quorate.runs.result import Run
from quorate.tasks import Data, Task
from quorate.tasks.data import damaged, readable
from quorate.tasks.data.damaged import apply_skip_setting, find
from quorate.tasks.data.samples import Samples
from tests.runs.check_lines import summary
from tests.tasks.data.damaged_files import CUT, Files, X, Y

WRONG = {7: CUT, 20: None, 33: (torch.full((4,), torch.nan), 1), 41: (torch.zeros(1), 0)}
SCRIPT = """
import torch
from tests.tasks.data.damaged_files import CUT, Files, X, Y

def model(): return torch.nn.Linear(4, 2)
train_data, test_data = Files({3: CUT, 7: CUT, 50: CUT}, targets=True), Files({})
"""


def recipe_of(folder, name="synchronous_sgd", **task):
    (folder / "files.py").write_text(SCRIPT)
    length = {"steps": 6} if name == "synchronous_sgd" else {"rounds": 2, "cohort": 3}
    whole = {
        "workers": 3,
        "task": {"name": "script", "file": "files.py", **task},
        "partition": {"name": "dirichlet", "alpha": 1.0},
        "program": {"name": name, "batch": 5, **length},
        "optimizer": {"name": "sgd", "lr": 0.1},
    }
    return resolve(whole, "files", folder)


def task_of(data):
    return Task(lambda: torch.nn.Linear(4, 2), torch.nn.functional.cross_entropy, data, Data(X, Y))


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_samples_that_no_batch_can_hold_are_found(workers):
    data = task_of(DataLoader(Files(WRONG), num_workers=workers)).train
    found = find(data)
    assert found.reasons == {
        7: "OSError: image file is truncated",
        20: "it is None",
        33: "nan in column 1",
        41: "its shape is ((1,), ()), not ((4,), ())",
    }
    assert (found.tried, found.samples) == (60, 60)
    left = apply_skip_setting(task_of(data), True).train
    assert len(left) == 56
    assert torch.equal(left.take(torch.arange(56), Rand(0))[1], Y[[i not in WRONG for i in range(60)]])


def test_a_collate_function_may_take_samples_of_any_shape_and_none():
    def collate(samples):
        return torch.stack([x.sum() for x, _ in filter(None, samples)]), torch.tensor([0])

    data = Samples(Files({20: None, 41: (torch.zeros(1), 0)}), collate)
    assert find(data, 60.0).reasons == {}
    assert list(find(data).reasons) == [20]


def test_data_sets_that_take_lists_of_positions_are_tried_one_by_one():
    class Table(Dataset):
        def __len__(self):
            return len(X)

        def __getitem__(self, indices):
            if 9 in indices:
                raise CUT
            return X[indices], Y[indices]

    sampler = BatchSampler(SequentialSampler(X), 8, False)
    left = apply_skip_setting(task_of(DataLoader(Table(), batch_size=None, sampler=sampler)), True).train
    assert list(left.damage.reasons) == [9]
    assert torch.equal(left.take(torch.tensor([8, 9]), Rand(0))[0], X[[8, 10]])


def test_rows_with_missing_values_are_left_out_with_their_owners():
    x = X.clone()
    x[5, 2], x[9, 0] = torch.nan, torch.inf
    left = apply_skip_setting(task_of(Data(x, Y, torch.arange(60), torch.ones(60))), True).train
    assert left.damage.reasons == {5: "nan in column 3", 9: "inf in column 1"}
    assert left.key.tolist() == [i for i in range(60) if i not in (5, 9)]
    assert len(left.sampling_weights) == 58


def test_without_skip_samples_are_tried_for_some_seconds(monkeypatch):
    monkeypatch.setattr(damaged, "_SECONDS", 0.0)
    with readable(), pytest.raises(DataError, match="1 of 1 that were tried of 60 training samples can't be read"):
        apply_skip_setting(task_of(Samples(Files(dict.fromkeys(range(60), CUT)))), False)


@pytest.mark.integration
def test_damaged_samples_are_listed_before_the_start(tmp_path):
    for begin in (lambda recipe: runs.simulate(recipe, 3, tmp_path / "run"), summary):
        with pytest.raises(
            DataError, match=r"3 of 60 training samples can't be read: 3 \(OSError: .*\), 7, 50"
        ) as error:
            begin(recipe_of(tmp_path))
        assert error.value.hint == "skip = true in [task] leaves them out"
    assert not (tmp_path / "run").exists()


def test_damaged_test_samples_give_only_a_warning():
    task = Task(lambda: None, torch.nn.functional.cross_entropy, Data(X, Y), Files({3: CUT}))
    with readable(), pytest.warns(QuorateWarning, match="1 of 60 test samples can't be read: 3"):
        apply_skip_setting(task, False)


@pytest.mark.integration
@pytest.mark.usefixtures("without_reports")
def test_a_run_leaves_them_out_and_counts_them(tmp_path, monkeypatch):
    recipe = recipe_of(tmp_path, skip=True)
    result = runs.simulate(recipe, 3, tmp_path / "run")
    facts = json.loads((tmp_path / "run" / "run.json").read_text())
    assert facts["skipped"]["train"]["count"] == 3
    assert "left out: 3 of 60 training samples: 3 (OSError: image file is truncated), 7, 50" in repr(
        Run(tmp_path / "run")
    )
    assert ("left out", "3 of 60 training samples: 3 (OSError: image file is truncated), 7, 50") in summary(recipe)
    (table,) = skipped.tables(load(tmp_path / "run"))
    assert "<td>3</td><td>60</td><td>3 (OSError: image file is truncated), 7, 50</td>" in table
    monkeypatch.setattr(damaged, "find", None)  # the run's recipe names them, for each process and resumption
    again = runs.simulate(run_folder.read_run_recipe(tmp_path / "run"), 3, tmp_path / "again")
    assert again["parameters_sha256"] == result["parameters_sha256"]


@pytest.mark.slow
@pytest.mark.parametrize("program", ["synchronous_sgd", "federated"])
def test_batches_are_the_same_on_every_engine(tmp_path, program):
    recipe = recipe_of(tmp_path, program, skip=True)
    simulated, real = (begin(recipe, 3, tmp_path / begin.__name__) for begin in (runs.simulate, runs.processes))
    assert simulated["parameters_sha256"] == real["parameters_sha256"]


def test_a_wrong_number_is_refused(tmp_path):
    with pytest.raises(DataError, match="`skip` names sample 60, but there are 60"):
        apply_skip_setting(task_of(Data(np.zeros((60, 4)), Y)), {"train": [60]})
    with pytest.raises(RecipeError, match="skip"):
        runs.simulate(recipe_of(tmp_path, skip="yes"), 3, tmp_path / "run")
