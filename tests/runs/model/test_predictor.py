"""Raw inputs in each form give one result, and what is unlike the training data is pointed out."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import polars as pl
import pytest

import quorate
from quorate.core.doubts import accepting
from quorate.core.errors import DataError, QuorateWarning, RecipeError
from quorate.serving.endpoint import roles
from quorate.serving.tiers.batching import BatchSettings
from tests.commands import call, refusal
from tests.runs.device_runs import FEDERATED
from tests.runs.model.samples import TABLE, train, write_table

pytestmark = pytest.mark.integration
ROW = {"age": 50, "dose": "500 mg", "ward": "east"}


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("table")
    write_table(folder)
    return train(folder, task=TABLE | {"model": "linear"})


def test_files_frames_and_rows_give_the_same_columns(run, tmp_path):
    frame = write_table(tmp_path)
    expected = run.predict(tmp_path / "t.csv")
    assert list(expected) == ["prediction", "probability", "event_probability", "decision"]
    for given in (frame, frame.to_pandas(), frame.to_dicts()):
        assert run.predict(given) == expected


@pytest.mark.parametrize(
    ("change", "note"),
    [
        ({"age": 250}, "`age` is far outside the training range in 1 of 3 rows, such as 250"),
        ({"ward": "north"}, "`ward`: unknown categories"),
    ],
)
def test_unusual_values_are_pointed_out(run, change, note):
    with pytest.warns(QuorateWarning, match=note):
        run.predict([ROW | change, ROW, ROW])
    with roles.serve_whole_model(run.folder, None, None, BatchSettings()) as running:
        assert note in running.service.predict_rows([ROW | change, ROW, ROW])[1]["notes"][0]


@pytest.mark.parametrize(
    ("rows", "doubt"),
    [
        ([ROW | {"age": 999}], "scale"),
        ([ROW | {"age": 12 * age} for age in (50, 60, 70)] + [ROW], "scale"),
        ([ROW | {"age": 999}] * 2 + [ROW] * 9, "scale"),
        ([ROW | {"age": 999}] + [ROW] * 9, "scale"),
        ([ROW | {"age": 2.2 * age} for age in range(45, 80, 3)], "scale"),
        ([ROW | {"ward": "E"}] * 5 + [ROW] * 20, "categories"),
        ([ROW | {"ward": "E"}, ROW | {"ward": "W"}], "categories"),
    ],
    ids=["only row", "months", "code", "single code", "shifted", "common category", "no known category"],
)
def test_inputs_of_another_meaning_are_refused_unless_accepted(run, rows, doubt, tmp_path, monkeypatch, capsys):
    with pytest.raises(DataError, match=rf'--accept {doubt} .*accept=\["{doubt}"\]'):
        run.predict(rows)
    expected = quorate.load(run.folder, accept=[doubt]).predict(rows)["prediction"]

    pl.DataFrame(rows).write_csv(tmp_path / "new.csv")
    words = ("predict", run.folder, tmp_path / "new.csv", "--out", tmp_path / "out.csv")
    assert call(monkeypatch, *words, "--accept", doubt) == 0
    assert pl.read_csv(tmp_path / "out.csv", infer_schema=False)["prediction"].to_list() == expected
    assert f"--accept {doubt}" in refusal(monkeypatch, capsys, *words, "--accept", "code")

    with roles.serve_whole_model(run.folder, None, None, BatchSettings()) as running, pytest.raises(DataError):
        running.service.predict_rows(rows)
    served = roles.serve_whole_model(run.folder, None, None, BatchSettings())
    with accepting([doubt]), served as running, ThreadPoolExecutor() as requests:
        assert requests.submit(running.service.predict_rows, rows).result()[1]["label"] == expected


def test_an_unknown_doubt_is_refused(run):
    with pytest.raises(RecipeError, match="unknown finding 'scales'"):
        quorate.load(run.folder, accept=["scales"])


def test_known_units_are_converted_and_others_are_refused(run):
    assert run.predict([ROW | {"dose": "0.48 g"}]) == run.predict([ROW | {"dose": "480 mg"}])
    with pytest.raises(DataError, match="`dose` has the unit `ml`, but `mg` in the training"):
        run.predict([ROW | {"dose": "480 ml"}])


def test_a_site_file_beside_new_rows_keeps_what_the_training_knew(tmp_path):
    rows = [f"{100 * (row % 9)},{row % 7},{'ab'[row % 2]}" for row in range(40)]
    (tmp_path / "t.csv").write_text("\n".join(["dose,lab,sick", *rows]))
    (tmp_path / "site.toml").write_text("[columns]\ndose.factor = 0.001\nlab.missing = [6]")
    run = train(tmp_path)
    expected = run.predict([{"dose": 500, "lab": None}])
    new = tmp_path / "new"
    new.mkdir()
    (new / "t.csv").write_text("grams,lab\n0.5,6")
    (new / "site.toml").write_text('[columns.dose]\nfrom = "grams"')
    with pytest.raises(DataError, match=r"with factor = 0\.001"):
        run.predict(new / "t.csv")
    (new / "site.toml").write_text('[columns.dose]\nfrom = "grams"\nfactor = 1')
    assert run.predict(new / "t.csv") == expected


def test_ambiguous_cells_are_read_as_in_the_training(tmp_path, capsys):
    rows = [f"{day:02d}/03/2021;{day % 9 + 1}.200,50;{day % 7}.5;{'ab'[day % 2]}" for day in range(1, 29)]
    (tmp_path / "t.csv").write_text("\n".join(["day;cost;lab;sick", *rows]))
    (tmp_path / "site.toml").write_text('[columns.lab]\nmissing = ["-99.9", "0.5"]')
    run = train(tmp_path)
    expected = run.predict([{"day": "2021-03-04", "cost": 2500, "lab": None}])
    frame = pl.DataFrame({"day": "04/03/2021", "cost": "2.500", "lab": pl.Series([-99.9], dtype=pl.Float32)})
    assert run.predict(frame) == run.predict(frame.to_pandas()) == expected
    run.predict([{"day": "03/22/2021", "cost": 2500, "lab": 1.5}])
    assert "`day` is read as month first, but was day first" in capsys.readouterr().err


def test_booleans_are_not_hashed_with_a_guessed_spelling(tmp_path):
    (tmp_path / "c.csv").write_text("label,new\n" + "1,True\n0,False\n" * 20)
    task = {"name": "streamed_clicks", "file": "c.csv", "bits": 6}
    program = {"name": "sparse_server", "steps": 4}
    run = train(tmp_path, task=task, workers=2, program=program, optimizer={"name": "adagrad", "lr": 0.5})
    assert run.predict([{"new": "True"}])["probability"][0] > 0.6
    with pytest.raises(DataError, match="`new` holds booleans"):
        run.predict([{"new": True}])


def test_a_request_names_no_file_of_the_server(run):
    served = roles.serve_whole_model(run.folder, None, None, BatchSettings())
    with served as running, pytest.raises(DataError, match="must be a list"):
        running.service.predict_rows(str(run.folder.parent / "t.csv"))


def test_private_prediction_names_an_outlier(run, tmp_path, monkeypatch, capsys):
    (tmp_path / "new.csv").write_text("age,dose,ward\n50,500,east\n60,87654321,west\n")
    message = refusal(monkeypatch, capsys, "predict", run.folder, tmp_path / "new.csv", "--private")
    assert "`dose` in data row 2" in message


def test_an_earlier_run_names_the_file_that_it_may_lack(run, tmp_path):
    old = shutil.copytree(run.folder, tmp_path / "old", ignore=shutil.ignore_patterns("model.json"))
    assert quorate.load(old).predict([ROW]) == run.predict([ROW])
    (old / "run.json").write_text(json.dumps(run.facts | {"data": str(tmp_path / "gone")}))
    with pytest.warns(QuorateWarning, match="if that had a site.toml"):
        quorate.load(old).predict([ROW])


def test_a_run_with_noise_stores_no_bounds_of_its_rows(tmp_path):
    write_table(tmp_path)
    run = train(tmp_path, workers=2, privacy={"example_clip_norm": 1.0, "example_noise_multiplier": 1.0}, **FEDERATED)
    stored = json.loads((run.folder / "model.json").read_text())
    assert not {"ranges", "largest"} & {*stored, *stored["fitted"]}


def test_texts_may_be_longer_than_those_of_the_training(tmp_path):
    (tmp_path / "t.csv").write_text("text,label\n" + "a good,yes\na bad,no\n" * 20)
    run = train(tmp_path, task={"name": "text", "file": "t.csv", "width": 4, "length": 64}, lr=0.1)
    assert run.predict(["a " * 4 + 20 * word for word in ("good ", "bad ")])["prediction"] == ["yes", "no"]
    with pytest.warns(QuorateWarning, match="1 of 2 rows are truncated"):
        run.predict(["good " * 70, "bad"])


SCRIPT = """
import torch
from {name}_layers import Layer

def model():
    return torch.nn.Sequential(torch.nn.Linear(2, 2), Layer())

def train_data(data):
    return torch.eye(2).repeat(9, 1) * float((data / "scale").read_text()), torch.arange(18) % 2

test_data = train_data

def task(data):
    import quorate
    return quorate.Task(model, torch.nn.functional.cross_entropy, train_data(data), train_data(data))
"""


def write_script(folder, name):
    (folder / "scale").write_text("1")
    (folder / f"{name}_layers.py").write_text("from torch.nn import Tanh as Layer")
    (folder / "net.py").write_text(SCRIPT.format(name=name))
    return str(folder / "net.py")


def test_a_change_of_imported_code_is_refused_unless_accepted(tmp_path):
    run = train(tmp_path, task={"name": "script", "file": write_script(tmp_path, "changed")})
    (tmp_path / "changed_layers.py").write_text("from torch.nn import ReLU as Layer")
    with pytest.raises(DataError, match=r"the code in `changed_layers\.py` has changed"):
        _ = run.model
    assert quorate.load(run.folder, accept=["code"]).export(tmp_path / "m.safetensors").exists()


def test_comments_and_the_main_block_may_change(tmp_path):
    run = train(tmp_path, task={"name": "script", "file": write_script(tmp_path, "commented")})
    script = tmp_path / "net.py"
    script.write_text(f'# A comment.\n{script.read_text()}\nif __name__ == "__main__":\n    print(model())\n')
    assert run.model[0].weight.equal(run.parameters["0.weight"])


def test_a_task_function_that_reads_data_says_so(tmp_path):
    run = train(tmp_path, task={"name": f"{write_script(tmp_path, 'reading')}:task"})
    (tmp_path / "scale").write_text("2")
    with pytest.raises(DataError, match="has read other data"):
        _ = quorate.load(run.folder).model
    assert quorate.load(run.folder, accept=["data"]).model
    (tmp_path / "scale").unlink()
    with pytest.raises(DataError, match=r"scale.*builds its model together with its data"):
        _ = quorate.load(run.folder).model
