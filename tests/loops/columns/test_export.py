"""The prepared columns as a module, and with a model as an ONNX file."""

from __future__ import annotations

import json
import unicodedata

import numpy as np
import onnxruntime
import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import QuorateError
from tests.loops.columns.tables import COLUMNS, make_table

pytestmark = pytest.mark.filterwarnings("ignore:.*too rare or unknown", "ignore:.*fewer than")


def predict(session, table):
    inputs = {
        each.name: np.array(table[each.name], object if "string" in each.type else float)
        for each in session.get_inputs()
    }
    return dict(zip([each.name for each in session.get_outputs()], session.run(None, inputs), strict=True))


def test_the_module_standardises_and_encodes():
    columns = quorate.prepare_columns({"age": [40, 60], "sex": ["f", "m"]}, categorical=["sex"], min_count=1)
    model = nn.Sequential(columns.to_module(), nn.Identity())
    assert model(columns.to_tensors({"age": [70, None], "sex": ["m", "x"]})).tolist() == [[2, 0, 1], [0, 0, 0]]


@pytest.mark.integration
def test_the_file_gives_the_scripts_predictions_from_a_raw_table(tmp_path):
    table = make_table(1).assign(output="x", ill=lambda each: np.where(each["ill"], "yes", "no"), elsewhere=np.nan)
    table.loc[0, "output"] = "y"
    numeric = dict.fromkeys(COLUMNS["numeric"]) | {"age": (0, 120)}
    categorical = ["ward", "grade", "output"]
    columns = quorate.prepare_columns(table, numeric=numeric, categorical=categorical, target="ill", min_count=2)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(len(columns.feature_names), 8), nn.Dropout(), nn.Tanh(), nn.Linear(8, 2))
    columns.export(model, tmp_path / "model.onnx")
    assert model.training
    assert [each.stat().st_mode & 0o077 for each in tmp_path.iterdir()] == [0]
    assert __file__.encode() not in (tmp_path / "model.onnx").read_bytes()

    session = onnxruntime.InferenceSession(tmp_path / "model.onnx")
    raw = {name: table[name].tolist()[:8] for name in [*numeric, "output"]}
    raw["age"][:2] = [-5, 999]
    raw["ward"] = ["b", "  Süd ", unicodedata.normalize("NFD", "Süd"), "\uff42", "", " ", "new", "b b"]
    raw["grade"] = ["1", "2.0", " 1.0", "", "\uff12", "1", "2", "2.00"]
    with torch.no_grad():
        expected = model.eval()(columns.transform(raw))
    found = predict(session, raw)
    assert found["output/output"] == pytest.approx(expected.numpy(), abs=1e-6)
    assert found["prediction"].tolist() == [columns.classes[each] for each in expected.argmax(1)]
    assert found["unknown"].tolist() == [True, False, False, False, False, False, True, True]
    single = predict(session, {name: each[4:5] for name, each in raw.items()})  # whose only ward is empty
    assert single["output/output"] == pytest.approx(expected[4:5].numpy(), abs=1e-6)
    assert predict(session, {name: each[1:2] for name, each in raw.items()} | {"ward": ["b\t"]})["unknown"].all()
    facts = {name: json.loads(each) for name, each in session.get_modelmeta().custom_metadata_map.items()}
    assert facts["classes"] == ["no", "yes"]
    assert facts["bounds"]["age"] == [0, 120]


@pytest.mark.slow
def test_a_single_tiny_column_keeps_its_scale_in_a_model_of_float64(tmp_path):
    table = {"dose": [1e-12, 3e-12, np.nan]}
    model = nn.Linear(1, 1, bias=False, dtype=torch.float64)
    nn.init.ones_(model.weight)
    quorate.prepare_columns(table, min_count=1).export(model, tmp_path / "model.onnx")
    found = predict(onnxruntime.InferenceSession(tmp_path / "model.onnx"), table)
    assert found["output"][:, 0] == pytest.approx([-1, 1, 0])


@pytest.mark.integration
def test_a_model_of_other_columns_is_refused(tmp_path):
    with pytest.raises(QuorateError, match="can't be written with these columns"):
        quorate.prepare_columns({"age": [1, 2]}, min_count=1).export(nn.Linear(5, 1), tmp_path / "model.onnx")
