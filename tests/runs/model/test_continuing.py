"""A run that continues another keeps the meaning of its weights, or is refused."""

import json
import shutil

import pytest
import torch
from safetensors.torch import load_file

import quorate
from quorate.core.errors import DataError, QuorateError, RecipeError, RunError
from tests.engines.federation_lab import create_identities
from tests.runs.device_runs import FEDERATED, federate, make_recipe
from tests.runs.model.samples import TABLE, train, write_table
from tests.tasks.language.models import tiny

pytestmark = pytest.mark.integration


@pytest.mark.slow
def test_a_table_keeps_its_encoding_in_a_simulation_and_a_federation(tmp_path):
    frame = write_table(tmp_path)
    first = train(tmp_path, "first")
    frame.filter(frame["age"] > 45).select(frame.columns[::-1]).write_csv(tmp_path / "t.csv")
    task = TABLE | {"weights": str(first.folder)}
    train(tmp_path, "second", task, lr=1e-12)
    recipe = make_recipe(tmp_path, task=task, optimizer={"name": "sgd", "lr": 1e-12}, **FEDERATED)
    federate(recipe, tmp_path, create_identities(tmp_path, 2))
    expected = first.predict(frame)["event_probability"]
    shutil.rmtree(first.folder)
    for folder in (tmp_path / "second", tmp_path / "run", next(tmp_path.glob("0/*/model"))):
        assert quorate.load(folder).predict(frame)["event_probability"] == pytest.approx(expected, abs=1e-5)


def test_another_target_or_unit_is_named(tmp_path):
    write_table(tmp_path)
    task = TABLE | {"weights": str(train(tmp_path, "first").folder)}
    with pytest.raises(RecipeError, match="trained with the target `sick`"):
        train(tmp_path, task=task | {"target": "ward"})
    (tmp_path / "t.csv").write_text((tmp_path / "t.csv").read_text().replace(" mg", " ml"))
    with pytest.raises(DataError, match="`dose` has the unit `ml`, but `mg`"):
        train(tmp_path, task=task)


@pytest.mark.parametrize(
    ("task", "reason"),
    [
        ({"name": "text", "column": "dose", "target": "sick", "width": 2}, "`ill`, which is not one of the classes"),
        ({"name": "vertical_table", "columns": {"a": ["age"]}, "label": "sick"}, "another encoding of the labels"),
    ],
)
def test_other_classes_are_refused(tmp_path, task, reason):
    write_table(tmp_path)
    first = train(tmp_path, "first", task | {"file": "t.csv"})
    (tmp_path / "t.csv").write_text((tmp_path / "t.csv").read_text().replace("yes", "ill"))
    with pytest.raises(QuorateError, match=reason):
        train(tmp_path, task=task | {"file": "t.csv", "weights": str(first.folder)})


def test_personal_layers_are_not_dropped(tmp_path):
    write_table(tmp_path)
    first = train(tmp_path, "first", workers=2, algorithm={"name": "fed_per"}, **FEDERATED)
    with pytest.raises(RecipeError, match="have kept personal layers"):
        train(tmp_path, task=TABLE | {"weights": str(first.folder)})


@pytest.mark.slow
def test_unfrozen_layers_stay_and_another_base_is_refused(tmp_path, capsys):
    write_table(tmp_path)
    base = tiny(tmp_path / "base", "llama")
    task = {"name": "language_model", "file": "t.csv", "column": "dose", "length": 8, "model": str(base), "lora": {}}
    first = train(tmp_path, "first", task | {"quantize": "nf4"}, unfreeze={"*.lm_head.weight": 1})
    torch.testing.assert_close(dict(first.model.state_dict()), first.parameters)
    second = train(tmp_path, "second", task | {"weights": str(first.folder)}, lr=1e-12)
    assert "was trained with quantize = 'nf4'" in " ".join(capsys.readouterr().err.split())
    torch.testing.assert_close(load_file(second.export(tmp_path / "m.safetensors")), first.parameters)
    (base / "config.json").write_text(
        json.dumps(json.loads((base / "config.json").read_text()) | {"rms_norm_eps": 0.1})
    )
    with pytest.raises(RunError, match=r"another config\.json"):
        _ = second.model
