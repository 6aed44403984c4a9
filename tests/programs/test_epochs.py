"""With `epochs`, every program trains on that many times the task's samples."""

from __future__ import annotations

import pytest

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.engines.simulator.simulator import Simulator
from quorate.runs.open_run import build_program
from quorate.training.data_shards import DataShards
from quorate.training.training import Training
from tests.programs.copied_components import make_recipe, read, write_data

pytestmark = pytest.mark.integration

EPOCHS = 2
NAMES = [name for name in registry.names("program") if "steps" in registry.settings(registry.find("program", name))]
SKEWED = {"partition": {"name": "dirichlet", "alpha": 0.5}, "workers": 3, "program": {"batch": 16}}
VARIANTS = [
    ("parameter_server", {"workers": 4, "program": {"servers": 2, "colocated": False}}),
    ("pipeline", {"workers": 4, "mesh": {"data": 2}}),
    ("pipeline", {"mesh": {"within": 2}}),
    ("sharded_sgd", {"program": {"shards": "parameters"}}),
    ("split_learning", {"program": {"parallel": True}}),
    ("split_learning", {"program": {"batch": "full"}}),
    ("synchronous_sgd", {"program": {"batch": 100}}),
    ("synchronous_sgd", SKEWED),
    ("coded_sgd", {"program": {"batch": 100}}),
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return write_data(tmp_path_factory.mktemp("epochs"))


def prepare(name, changes, folder):
    tables = make_recipe(name, **changes)
    del tables["program"]["steps"]
    tables["program"]["epochs"] = EPOCHS
    recipe = read(tables)
    training = recipe.training(recipe.workers, folder, divided=True)
    return recipe.with_steps(training), training


@pytest.mark.slow
@pytest.mark.parametrize(("name", "changes"), [*((name, {}) for name in NAMES if name != "volunteers"), *VARIANTS])
def test_last_step_completes_the_epochs(name, changes, folder, monkeypatch):
    recipe, training = prepare(name, changes, folder)
    program = build_program(recipe, recipe.workers, training)
    sizes = {}  # by shard and step, since several ranks may compute the same batch
    indices = DataShards.indices
    divided_batch = Training.divided_batch

    def record(self, rank, step, size):
        batch = indices(self, rank, step, size)
        sizes[rank, step] = len(batch)
        return batch

    def record_divided(self, rank, step, *division):
        batch = divided_batch(self, rank, step, *division)
        sizes[rank, step] = batch.size
        return batch

    monkeypatch.setattr(Training, "divided_batch", record_divided)
    monkeypatch.setattr(DataShards, "indices", record)
    Simulator(recipe.workers, rand=recipe.rand).run(program)
    before_last = sum(size for (_, step), size in sizes.items() if step < recipe.steps - 1)
    assert before_last < EPOCHS * len(training.task.train) <= sum(sizes.values())


def test_dropped_gradients_of_backup_workers_are_not_counted(folder):
    recipe, _ = prepare("parameter_server", {"workers": 4, "program": {"backup": 1}}, folder)
    assert recipe.steps == EPOCHS * 48 // (3 * 4)


def test_volunteers_refuse_epochs(folder):
    with pytest.raises(RecipeError, match="counts steps, not epochs"):
        prepare("volunteers", {}, folder)
