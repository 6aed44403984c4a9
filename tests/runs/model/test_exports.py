"""Exports give the predictions of their runs in onnxruntime and in transformers."""

import datetime
import shutil

import numpy as np
import onnxruntime
import polars as pl
import pytest
import torch
import transformers
from PIL import Image

from quorate.core.errors import QuorateWarning
from tests.runs.model.samples import TABLE, train, write_bert, write_resnet, write_table
from tests.tasks.language.models import tiny

pytestmark = pytest.mark.integration
SITE = """
[columns]
years = {from = "age", factor = 0.5, missing = ["-9"]}
ward.values = {east = "<b>", west = "W"}
prediction.values = {ja = 1, nein = 0}
"""


@pytest.mark.slow
def test_onnx_takes_the_raw_columns_and_names_the_classes(tmp_path):
    days = [datetime.date(2020, 1, 1) + datetime.timedelta(7 * row % 300) for row in range(120)]
    frame = write_table(tmp_path).with_columns(day=pl.Series(days), prediction=pl.Series(["ja", "nein"] * 60))
    frame[0, "age"] = -9
    frame.write_csv(tmp_path / "t.csv")
    (tmp_path / "site.toml").write_text(SITE)
    run = train(tmp_path, task=TABLE | {"threshold": 0.2})
    frame[1, "age"] = None
    frame[2, "ward"] = None
    frame[3, "age"] = 999
    with pytest.warns(QuorateWarning, match="far outside|median replaces"):
        expected = run.predict(frame)
    session = onnxruntime.InferenceSession(run.export(tmp_path / "m.onnx", standalone=True))
    numbers = frame.select("age", pl.col("dose").str.strip_suffix(" mg"), pl.col("day").cast(int)).cast(float)
    inputs = {each.name: each.to_numpy() for each in (*numbers, frame["ward"].fill_null(""), frame["prediction"])}
    outputs = ["output/prediction", "decision", "event_probability", "is_unusual"]
    prediction, decision, probability, is_unusual = session.run(outputs, inputs)
    assert (list(prediction), list(decision)) == (expected["prediction"], expected["decision"])
    assert probability == pytest.approx(expected["event_probability"], abs=1e-5)
    assert list(is_unusual.nonzero()[0]) == [3]
    card = (tmp_path / "m.onnx.md").read_text()
    for part in ("dose: float64 in mg", "yes from a probability of 0.2", f"{run.accuracy:.4g}", "No differential"):
        assert part in card
    assert str(tmp_path) not in card


def require_same(found, expected):
    assert [each[0]["label"] for each in found] == expected["prediction"]
    assert [each[0]["score"] for each in found] == pytest.approx(expected["probability"], abs=1e-4)


def test_a_text_classifier_loads_in_a_pipeline(tmp_path):
    (tmp_path / "t.csv").write_text("text,label\n" + "good day,yes\na bad day,no\n" * 20)
    run = train(tmp_path, task={"name": "text", "file": "t.csv", "model": str(write_bert(tmp_path / "base"))})
    shutil.rmtree(tmp_path / "base")
    texts = ["good", "a short day " * 5 + "bad"]
    pipeline = transformers.pipeline("text-classification", str(run.export(tmp_path / "out")))
    require_same(pipeline(texts, top_k=2), run.predict(texts))


def test_an_image_classifier_loads_in_a_pipeline_and_keeps_the_users_readme(tmp_path):
    files = [tmp_path / "all" / label / f"{number}.png" for label in "ab" for number in range(5)]
    for seed, path in enumerate(files):
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.random.default_rng(seed).integers(0, 25 + 25 * seed, (30, 41, 3), np.uint8)).save(path)
    task = {"name": "images", "folder": "all", "size": 24, "model": str(write_resnet(tmp_path / "base"))}
    run = train(tmp_path, task=task)
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "README.md").write_text("mine")
    pipeline = transformers.pipeline("image-classification", str(run.export(tmp_path / "out")))
    require_same(pipeline(list(map(str, files))), run.predict(tmp_path / "all"))
    assert (tmp_path / "out" / "README.md").read_text() == "mine"


@pytest.mark.slow
def test_merged_adapters_give_the_losses_of_the_run(tmp_path):
    write_table(tmp_path)
    task = {"name": "language_model", "file": "t.csv", "column": "dose", "length": 8, "lora": {}, "quantize": "nf4"}
    task["model"] = str(tiny(tmp_path / "base", "llama"))
    run = train(tmp_path, task=task, unfreeze={"*.lm_head.weight": 1})
    merged = transformers.AutoModelForCausalLM.from_pretrained(run.export(tmp_path / "out", standalone=True))
    tokens = torch.arange(10, 19)[None]
    torch.testing.assert_close(merged(tokens, labels=tokens).loss, run.model(tokens).mean())


def test_card_of_adapters_holds_no_path(tmp_path):
    write_table(tmp_path)
    task = {"name": "language_model", "file": "t.csv", "column": "dose", "length": 8, "lora": {}}
    task["model"] = str(tiny(tmp_path / "base", "llama"))
    card = (train(tmp_path, task=task).export(tmp_path / "out") / "README.md").read_text()
    assert "library_name: peft" in card
    assert tmp_path.name not in card
