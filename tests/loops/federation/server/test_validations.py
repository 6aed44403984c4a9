from __future__ import annotations

import json

import torch
from safetensors.torch import load_file

from quorate.loops.federation.parties.pooling import Validation
from quorate.loops.federation.server.validations import Validations, open_validated_models
from quorate.loops.federation.setup import Settings, Setup
from quorate.programs.rounds.messages import Mean, Pace
from quorate.programs.rounds.record import Record

SETUP = Setup(settings=Settings(), dtype="float32", parameters=(("w", (2,)),), statistics=(), buffer_bytes=0, frozen=0)


def add(folder, step, loss, rows=100):
    """Validate a model whose weights are its step, with a new server each time."""
    record = Record(training=1, version=step, step=step, pace=Pace(period=1, fragments=1))
    model = {name: each + step for name, each in SETUP.make_templates().items()}
    validation = Validation(step, 3, rows, {"loss": Mean(loss, rows, 3)}, ("loss", False), (10 * step, 0))
    return Validations(folder).add(validation, (record, model), SETUP)


def test_the_best_model_is_kept_and_one_with_fewer_rows_is_not_compared(tmp_path):
    (tmp_path / "federation").mkdir()
    notes = [add(tmp_path, *each) for each in ((1, 0.9), (2, 0.5), (3, 0.7), (4, 0.1, 60))]
    assert ["best so far" in each for each in notes] == [True, True, False, False]
    assert "not compared" in notes[-1]
    assert load_file(tmp_path / "best.safetensors")["w"].equal(torch.full((2,), 2.0))
    lines = [json.loads(each) for each in (tmp_path / "validations.jsonl").read_text().splitlines()]
    assert [each["step"] for each in lines] == open_validated_models(tmp_path).list_steps() == [1, 2, 3, 4]


def test_a_new_server_finds_the_validations_of_the_previous_one(tmp_path):
    (tmp_path / "federation").mkdir()
    for step, loss in ((1, 0.9), (2, 0.5)):
        add(tmp_path, step, loss)
    store = Validations(tmp_path)
    first, second = store.recorded
    assert first == Validation(1, 3, 100, {"loss": Mean(0.9, 100, 3)}, ("loss", False), (10, 0), step=1)
    assert store.keeps_model(first)
    assert store.load_model(second)["parameters"].equal(torch.full((2,), 2.0))
