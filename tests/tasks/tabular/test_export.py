"""A standalone export computes the derived inputs of numbers and dates."""

import numpy as np
import onnxruntime
import pytest
import torch

import quorate
from quorate.runs.run import simulate
from tests.tasks.tabular.tables import build_recipe, draw_trips, load


@pytest.mark.slow
def test_onnx_predicts_from_raw_dates_and_skewed_numbers(tmp_path):
    trips = draw_trips()
    trips[3, "start"] = None
    trips[4, "miles"] = None
    trips.write_csv(tmp_path / "t.csv")
    features = load(tmp_path, target="fare").settled["features"]
    features[0]["holidays"] = [trips["start"][0][5:10], *(f"{month:02}-01 Mon" for month in range(1, 13))]
    more = {"program": {"name": "synchronous_sgd", "steps": 20}}
    recipe = build_recipe(tmp_path, more, target="fare", features=features)
    simulate(recipe, 1, tmp_path / "run", tmp_path)
    run = quorate.load(tmp_path / "run")
    with torch.no_grad():
        expected = run.model(recipe.task(tmp_path).read_rows(tmp_path / "t.csv").x).numpy()
    days = (np.array(trips["start"].to_list(), "datetime64[m]") - np.datetime64(0, "m")) / np.timedelta64(1, "D")
    session = onnxruntime.InferenceSession(run.export(tmp_path / "m.onnx", standalone=True))
    found = session.run(None, {"start": days, "miles": trips["miles"].to_numpy()})[0]
    assert found == pytest.approx(expected, abs=1e-4)
