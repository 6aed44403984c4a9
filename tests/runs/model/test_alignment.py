"""Each input has its row of predictions."""

import pytest
import torch
from sklearn.metrics import log_loss

import quorate
from quorate.core.errors import DataError, QuorateWarning
from quorate.runs._model.predictor import as_table
from quorate.serving.click_predictions import ClickModel, RunningMeasures
from quorate.serving.prediction_files import _require_alignment, to_csv
from quorate.tasks.data.new_rows import NewRows
from tests.runs.model.samples import train, write_table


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
