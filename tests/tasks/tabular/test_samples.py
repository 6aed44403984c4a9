import numpy as np
import polars as pl
import pytest

from quorate.core.errors import DataError
from quorate.tasks.tabular import samples
from tests.tasks.tabular.tables import draw_patients, load


@pytest.mark.integration
@pytest.mark.parametrize(
    ("settings", "cells"),
    [
        ({"test": 0}, 1000),
        ({"validation": 0.25}, 0),
        ({"validation_share": 0.25}, 1000),
        ({"skip": {"train": [0, 7], "test": [1]}}, 0),
    ],
)
def test_records_hold_the_rows_of_the_samples_in_their_own_units(tmp_path, monkeypatch, settings, cells):
    monkeypatch.setattr(samples, "KEPT_CELLS", cells)
    frame = draw_patients().with_columns(days=pl.col("mark") * 2, ward=pl.col("ward").replace("north", None))
    task = load(tmp_path, frame, time="days", model="linear", **settings)
    schema = task.records.schema
    assert [each.name for each in schema.predictors] == ["mark", "age", "ward"]
    for records, data in ((task.records.train, task.train), (task.records.test, task.test)):
        assert ("values" in vars(records)) == bool(cells)
        rows = pl.DataFrame({"mark": records.values[:, 0]}).join(frame, on="mark", maintain_order="left")
        wards = rows["ward"].replace_strict({"east": 0.0, "west": 1.0}, return_dtype=pl.Float64)
        np.testing.assert_array_equal(records.values[:, 1:].T, [rows["age"].to_numpy(), wards.to_numpy()])
        assert records.time.tolist() == rows["days"].to_list()
        assert records.target.tolist() == data.y.tolist() == (rows["sick"] == "yes").to_list()
        assert records.position.tolist() == list(range(len(data)))
        mark = schema.predictors[0]
        np.testing.assert_allclose(data.x[:, 0], (records.values[:, 0] - mark.center) / mark.scale, atol=1e-6)


def test_a_large_table_that_has_changed_is_not_read_again(tmp_path, monkeypatch):
    monkeypatch.setattr(samples, "KEPT_CELLS", 0)
    task = load(tmp_path, draw_patients())
    draw_patients(seed=1).write_csv(tmp_path / "t.csv")
    with pytest.raises(DataError, match="has changed"):
        _ = task.records.train.values


def test_a_server_without_data_has_the_schema_of_the_sites(tmp_path):
    settings = {"group": "patient", "time": "age", "event": "no", "threshold": 0.3}
    site = load(tmp_path, draw_patients(), **settings)
    (tmp_path / "t.csv").unlink()
    server = load(tmp_path, **settings, **site.settled)
    assert server.records.schema == site.records.schema
    assert (server.records.schema.event, server.records.train.values.shape) == (0, (0, 2))
