"""Each input has its row of predictions."""

import pytest
import torch
from sklearn.metrics import log_loss

import quorate
from quorate.core.errors import DataError, QuorateWarning
from quorate.runs import final_model, run_folder
from quorate.runs.model.predictor import as_table
from quorate.serving.click_predictions import ClickModel, RunningMeasures
from quorate.serving.prediction_files import _require_alignment, to_csv
from quorate.serving.private.table_schema import describe_table, read_table
from quorate.tasks.data.new_rows import NewRows
from quorate.tasks.readers.click_logs import HEADER
from quorate.tasks.streaming.columns import Schema
from quorate.tasks.streaming.prediction import StreamReader
from tests.runs.model.samples import train, write_table


@pytest.mark.integration
def test_file_with_a_blank_row_predicts_like_its_data_frame(tmp_path):
    frame = write_table(tmp_path).select("age", "dose", "ward").head(3).shift(1)
    frame.write_csv(tmp_path / "new.csv")
    run = train(tmp_path)
    with pytest.warns(QuorateWarning):
        assert run.predict(tmp_path / "new.csv") == run.predict(frame)


def test_unreadable_file_has_an_empty_row(tmp_path):
    rows = NewRows(torch.zeros(2), key="file", keys=["b", "d"], unread=[(0, "a"), (2, "c")])
    assert to_csv(as_table(rows, list(torch.tensor([1, 0])))) == "file,prediction\na,\nb,1\nc,\nd,0\n"
    with pytest.raises(DataError, match="no empty row"):
        _require_alignment(tmp_path / "p.npz", rows)


@pytest.mark.integration
def test_streamed_clicks_predict_a_blank_row_and_score_the_others(tmp_path):
    (tmp_path / "t.csv").write_text("label,site\n" + "1,a\n0,b\n" * 40)
    recipe = {
        "task": {"name": "streamed_clicks", "file": "t.csv", "bits": 8},
        "program": {"name": "sparse_server", "steps": 2, "batch": 4},
        "optimizer": {"name": "adagrad"},
    }
    model = ClickModel(quorate.run(recipe, simulate=2, data=tmp_path, out=tmp_path / "run").folder)
    (tmp_path / "new.csv").write_text("label,site\n,\n1,a\n,\n0,b\n\n")
    measures = RunningMeasures()
    _, *lines = "".join(model.predict(model.read(tmp_path / "new.csv"), measures)).split()
    assert len(lines) == 4
    assert measures.compute()["log_loss"] == pytest.approx(log_loss([1, 0], list(map(float, lines[1::2]))), abs=1e-5)
    (tmp_path / "new.csv").write_text("label,site\n1,a\n\n0,b\n")
    found = "".join(model.predict(model.read(tmp_path / "new.csv"), RunningMeasures()))
    assert found == f"input line,probability\n2,{lines[1]}\n4,{lines[3]}\n"


@pytest.mark.parametrize("block_bytes", [4, 1000])
@pytest.mark.parametrize(
    ("text", "count", "keys"),
    [
        ("label,site\n1,a\n0,b\n\n", 2, []),
        ("label,site\n\n1,a\n\n,\n", 2, ["3", "5"]),
        ("id,label,site\np,1,a\n\nq,0,b\n", 2, ["p", "q"]),
        ("\ufeff,\n1,a\n0,b\n", 3, []),
        ("sep=,\n,\n1,a\n0,b\n", 3, []),
        ("\n1,a\n0,b\n", 2, ["2", "3"]),
    ],
)
def test_streamed_rows_get_line_numbers_only_if_they_would_shift(tmp_path, monkeypatch, block_bytes, text, count, keys):
    monkeypatch.setattr("quorate.tasks.streaming.blocks.BLOCK_BYTES", block_bytes)
    (tmp_path / "new.csv").write_text(text)
    schema = Schema(label="label", numbers=(), categories=("site",), columns=("label", "site"))
    rows = StreamReader(schema, 8)(tmp_path / "new.csv")
    assert (len(rows.x), rows.keys) == (count, keys)


@pytest.mark.integration
@pytest.mark.parametrize(("task", "program"), [("clicks", "synchronous_sgd"), ("sparse_clicks", "sparse_server")])
def test_a_blank_row_of_a_click_log_has_an_empty_prediction(tmp_path, task, program):
    lines = [",".join(HEADER), *(f"{row},{row % 2},{row % 2}" + "," * 38 for row in range(40))]
    (tmp_path / "t.csv").write_text("\n".join(lines))
    recipe = {
        "task": {"name": task, "file": "t.csv", "bits": 8},
        "program": {"name": program, "steps": 2, "batch": 4},
        "optimizer": {"name": "adagrad"},
    }
    run = quorate.run(recipe, simulate=2, data=tmp_path, out=tmp_path / "run")
    ((first, second, *_),) = run.predict(tmp_path / "t.csv").values()
    (tmp_path / "new.csv").write_text("\n".join([lines[0], "," * 40, lines[1], "", lines[2], "," * 40]))
    with pytest.warns(QuorateWarning, match="2 rows have no values"):
        found = run.predict(tmp_path / "new.csv")
    assert found == {"input line": ["2", "3", "5", "6"], "probability": pytest.approx([None, first, second, None])}


@pytest.mark.integration
@pytest.mark.parametrize(("rules", "amount"), [([], 12), (["before_0_6"], -12)])
def test_a_private_prediction_reads_amounts_as_its_model_did(tmp_path, rules, amount):
    write_table(tmp_path)
    folder = train(tmp_path).folder
    run_folder.update(folder, {"rules": rules})
    schema = describe_table(final_model.load_for_inputs(folder).task)
    (tmp_path / "written.csv").write_text("age,dose,ward\nCHF 12.-,1,a\n")
    (tmp_path / "plain.csv").write_text(f"age,dose,ward\n{amount},1,a\n")
    assert torch.equal(read_table(tmp_path / "written.csv", schema).x, read_table(tmp_path / "plain.csv", schema).x)
