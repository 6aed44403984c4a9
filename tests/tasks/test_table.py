import shutil

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import DataError
from quorate.runs import final_model
from quorate.serving.endpoint import roles
from quorate.serving.tiers.batching import BatchSettings
from quorate.tasks.columns.files import read
from quorate.tasks.table import table
from tests.commands import call


@pytest.fixture
def folder(tmp_path):
    """A folder with two files: a patient is sick if older than 50, or in ward b."""
    for number in range(2):
        rows = [(20 + 7 * row % 60, "ab"[row % 3 == 0], f"{number}{row:03}x") for row in range(number, 90)]
        text = "".join(
            f"{key};{age},0;{ward};{'yes' if age > 50 or ward == 'b' else 'no'}\n" for age, ward, key in rows
        )
        (tmp_path / f"site{number}.csv").write_text("key;age;ward;sick\n" + text)
    return tmp_path


@pytest.mark.slow
def test_a_table_is_learnt_from_its_file(folder):
    recipe = {
        "workers": 2,
        "task": {"name": "table", "file": "site0.csv", "target": "sick"},
        "program": {"name": "synchronous_sgd", "steps": 100, "batch": 16},
        "optimizer": {"name": "adam", "lr": 0.02},
    }
    run = quorate.run(recipe, data=folder, out=folder / "run")
    assert run.result["accuracy"] > 0.9
    (folder / "site0.csv").write_text((folder / "site0.csv").read_text().replace("yes", "si"))
    with pytest.raises(
        DataError, match="not one of the classes `no`, `yes`"
    ):  # the run keeps how its columns were read
        final_model.load(run.folder)


@pytest.mark.integration
def test_owners_default_to_files_unless_an_owner_column_is_set(folder):
    task = table(file="site*.csv", target="sick", data=folder, recipe_folder=folder)
    assert len(task.train) + len(task.test) == 90 + 89
    assert set(task.train.key.tolist()) == {0, 1}
    assert task.notes[-1] == "179 rows, `sick` from 1 number, 1 category; left out: `key`"
    task = table(
        file="site0.csv", test_file="site1.csv", target="sick", owner="ward", data=folder, recipe_folder=folder
    )
    assert (len(task.train), len(task.test)) == (90, 89)
    assert task.train.x.shape[1] == 1
    assert len(task.train.key.unique()) == 2


def test_a_number_is_predicted_in_its_own_unit(folder):
    task = table(file="site0.csv", target="age", data=folder, recipe_folder=folder, model="linear")
    torch.manual_seed(0)
    output = task.model()(task.test.x)
    assert output.shape == task.test.y.shape
    assert 20 < output.mean() < 80
    assert task.loss(output, task.test.y) < 5
    assert set(task.metrics) == {"r2", "mean_absolute_error", "rmse"}


def test_the_model_can_be_the_users_own(folder):
    (folder / "net.py").write_text(
        "from torch import nn\n\n\ndef Net(inputs, outputs):\n    return nn.Linear(inputs, outputs, bias=False)\n"
    )
    task = table(file="site0.csv", target="sick", data=folder, recipe_folder=folder, model="net.py:Net")
    assert isinstance(task.model(), nn.Linear)


def test_a_missing_column_is_named_with_the_nearest(folder):
    with pytest.raises(DataError) as error:
        table(file="site0.csv", target="sik", data=folder, recipe_folder=folder)
    assert error.value.hint == "did you mean `sick`?"


@pytest.mark.integration
def test_rows_of_a_new_file_are_predicted_without_the_training_data(folder, monkeypatch, capsys):
    recipe = {
        "workers": 1,
        "task": {"name": "table", "file": "site0.csv", "target": "sick"},
        "program": {"name": "synchronous_sgd", "steps": 100, "batch": 16},
        "optimizer": {"name": "adam", "lr": 0.02},
    }
    run = quorate.run(recipe, data=folder, out=folder / "run").folder
    (folder / "site0.csv").unlink()
    (folder / "new").mkdir()
    (folder / "new" / "rows.csv").write_text("Ward,Age,key\n".lower() + "b,20.5,=1+1\na,77,k2\na,25,k3\n")
    assert call(monkeypatch, "predict", run, folder / "new" / "rows.csv") == 0
    out, _ = capsys.readouterr()
    rows = [line.split(",") for line in out.splitlines()]
    assert rows[0] == ["key", "prediction", "probability", "event_probability", "decision"]
    assert [row[:2] for row in rows[1:]] == [["'=1+1", "yes"], ["k2", "yes"], ["k3", "no"]]
    assert call(monkeypatch, "predict", run, folder / "new" / "rows.csv", "--out", folder / "p.xlsx") == 0
    written = read(folder / "p.xlsx").columns
    assert written["key"].as_text().to_list() == ["=1+1", "k2", "k3"]


def test_new_rows_use_the_column_kinds_of_the_training(folder):
    """A series of ages is no key, keys keep their digits, and columns that the model doesn't take are never refused."""
    task = table(file="site0.csv", target="sick", data=folder, recipe_folder=folder)
    rows = [f"{n};{10**17 + n};0{n % 9 + 1}/0{n % 8 + 1}/2024;B;tbd" for n in range(1, 31)]
    (folder / "new.csv").write_text("\n".join(["age;id;seen;ward;sick", *rows]))
    found = task.read_rows(folder / "new.csv")
    assert found.x[:, 0].diff().min() > 0
    assert found.x[:, 1:].unique(dim=0).tolist() == [[0, 1, 0]]  # ward b
    assert (found.key, found.keys[0], found.y) == ("id", "100000000000000001", None)


@pytest.mark.slow
def test_predictions_do_not_depend_on_later_changes_to_the_training_table(folder, monkeypatch, capsys):
    monkeypatch.delenv("QUORATE_DATA", raising=False)
    (folder / "data" / "ward").mkdir(parents=True)
    path = (folder / "site0.csv").rename(folder / "data" / "ward" / "t.csv")
    recipe = {
        "workers": 2,
        "task": {"name": "table", "file": "ward/t.csv", "target": "sick", "validation": 0.2},
        "program": {"name": "synchronous_sgd", "steps": 20, "batch": 16},
        "optimizer": {"name": "adam", "lr": 0.02},
        "diagnosis": {"trials": 0},
    }
    path.with_name("site.toml").write_text('[columns.years]\nfrom = "age"\n')
    run = quorate.run(recipe, data=folder / "data", out=folder / "run").folder
    (folder / "new.csv").write_text("ward,age,key\nb,20.5,k\x1b[2J\na,77,k2\n")
    with_table = final_model.load(run)
    x = with_table.task.read_rows(folder / "new.csv").x
    expected = final_model.outputs(with_table, x)
    path.write_text("other,columns\n1,2,3,4\n")
    final = final_model.load_for_inputs(run)
    assert torch.equal(final_model.outputs(final, final.task.read_rows(folder / "new.csv").x), expected)
    capsys.readouterr()
    path.unlink()
    assert call(monkeypatch, "predict", run, folder / "new.csv") == 0
    out, err = capsys.readouterr()
    assert [line.split(",")[0] for line in out.splitlines()] == ["key", r"k\x1b[2J", "k2"]
    assert "--out FILE.csv keeps them" in err
    shutil.rmtree(folder / "data")
    assert call(monkeypatch, "export", run, "--format", "torch-export") == 0
    assert torch.equal(torch.export.load(run / "model.pt2").module()(x), expected)
    with roles.serve_whole_model(run, None, None, BatchSettings()) as running:
        assert torch.equal(running.service.predict(x).output, expected)


def test_column_names_are_not_treated_as_patterns(tmp_path):
    rows = "".join(f"{row / 4},{'xy'[row % 2]},{row % 3}\n" for row in range(30))
    (tmp_path / "t.csv").write_text(f"^a.*$,*,k\n{rows}")
    task = table(file="t.csv", target="k", data=tmp_path, recipe_folder=tmp_path)
    assert [each["name"] for each in task.settled["features"]] == ["^a.*$", "*", "k"]


def test_new_rows_note_values_that_the_model_does_not_know(folder):
    task = table(file="site0.csv", target="sick", data=folder, recipe_folder=folder)
    (folder / "new.csv").write_text("age,ward,sick\n30,A,no\n,c,\n60,,yes\n")
    assert task.read_rows(folder / "new.csv").notes == [
        "`age`: the training median replaces missing values in 1 of 3 rows",
        "`ward`: unknown categories in 1 of 3 rows: `c`",
        "no metrics: only 2 of 3 rows have `sick`",
    ]
    assert not task.read_rows(folder / "site1.csv").notes
    (folder / "new.csv").write_text("age,ward\n30,\n60,\n")
    assert task.read_rows(folder / "new.csv").notes == ["`ward` is missing in all rows"]


def test_new_rows_note_the_century_of_their_dates(tmp_path):
    (tmp_path / "t.csv").write_text("born,y\n" + "".join(f"13.1.{40 + row},{'ab'[row % 2]}\n" for row in range(30)))
    (tmp_path / "new.csv").write_text("born,y\n13.1.25,a\n")
    task = table(file="t.csv", target="y", data=tmp_path, recipe_folder=tmp_path)
    assert "years of two digits are 2025" in task.read_rows(tmp_path / "new.csv").notes[0]


def test_categories_that_differ_only_in_capitals_are_not_lost_silently(tmp_path):
    rows = [f"{row % 7},{('AA', 'Aa', 'aa')[row % 3]},{'ab'[row % 2]}" for row in range(30)]
    (tmp_path / "t.csv").write_text("\n".join(["x,gene,y", *rows]))
    settings = {"file": "t.csv", "data": tmp_path, "recipe_folder": tmp_path}
    hint = 'if capitals count, write kind = "category" below'
    assert any(note.startswith("`gene`") and hint in note for note in table(target="y", **settings).notes)
    with pytest.raises(DataError, match=hint):
        table(target="gene", **settings)
    (tmp_path / "site.toml").write_text('[columns.gene]\nkind = "category"\n')
    assert table(target="gene", **settings).settled["features"][-1]["categories"] == ["AA", "Aa", "aa"]
