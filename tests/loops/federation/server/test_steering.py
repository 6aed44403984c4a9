from __future__ import annotations

from contextlib import closing

import pytest

from quorate.core.errors import RecipeError, RunError
from quorate.engines.grpc.server_storage import ServerStore
from quorate.loops.federation.server.earlier_models import EarlierModels
from quorate.loops.federation.server.recorded import read_recorded
from quorate.loops.federation.server.server import _create_folder
from quorate.loops.federation.server.steering import change_length, export_model, rewind
from quorate.loops.federation.server.storage import STORE, commit, load_run, read_run
from quorate.loops.federation.server.validations import BEST, open_validated_models
from tests.loops.federation.server.stand_ins import change, make_saved, make_setup


def create_run(where, present, *earlier):
    _create_folder(where)
    with closing(ServerStore(where / STORE)) as store:
        commit(store, present)
    for each in earlier:
        EarlierModels(where / STORE).add(each.record, each.state["model"])


def test_a_rewind_restores_the_model_but_keeps_the_verdicts_of_audits(tmp_path):
    present = make_saved(40, suspects=[1], excluded=[2])._replace(setup=make_setup(steps=None))
    create_run(tmp_path, present, make_saved(12))
    rewind(tmp_path, 12)
    saved = read_run(tmp_path / STORE)
    assert (saved.record.step, saved.record.suspects, saved.record.excluded) == (12, [1], [2])
    assert saved.state["model"]["parameters"].tolist() == [12] * 64
    assert read_recorded(tmp_path).step == 12


def test_a_rewind_to_the_end_of_the_steps_or_of_the_clock_is_refused(tmp_path):
    create_run(tmp_path, make_saved(100), make_saved(40, clock=100), make_saved(100))
    for step in (40, 100):
        with pytest.raises(RunError, match="the run's last one"):
            rewind(tmp_path, step)


@pytest.mark.parametrize("saved", [make_saved(40), make_saved(12, clock=40)])
def test_a_new_length_must_exceed_the_steps_that_are_done(tmp_path, saved):
    lines = []
    create_run(tmp_path, saved)
    with closing(ServerStore(tmp_path / STORE)) as store:
        with pytest.raises(RecipeError, match="--steps 80"):
            change_length(store, tmp_path, 40, lines.append)
        change_length(store, tmp_path, 41, lines.append)
        assert load_run(store).setup.settings.steps == 41
    span = "step 12 (the work of 40 of 41 steps)" if saved.record.scripts.clock else "step 40 to 41"
    assert f"from {span}" in lines[0]


@pytest.mark.parametrize("early_end", ["", "the run has ended after only 40 of its 100 steps"])
def test_its_own_length_continues_only_a_run_that_has_ended_early(tmp_path, early_end):
    create_run(tmp_path, make_saved(40, is_over=True, early_end=early_end))
    with closing(ServerStore(tmp_path / STORE)) as store:
        change_length(store, tmp_path, 100, print)
        record = load_run(store).record
    assert (record.is_over, record.early_end) == (not early_end, "")


def test_an_export_lists_the_earlier_and_the_validated_models_and_names_the_best(tmp_path):
    create_run(tmp_path, make_saved(40), make_saved(12))
    validated = make_saved(20)
    open_validated_models(tmp_path).add(validated.record, validated.state["model"])
    (tmp_path / BEST).touch()
    steps, best = export_model(tmp_path, None, tmp_path / "out")[:2]
    assert steps == "this is the model of step 40; --step takes 12, 20"
    assert best.endswith("best.safetensors")
    with pytest.raises(RunError, match="no model of step 13") as caught:
        export_model(tmp_path, 13, tmp_path / "out")
    assert caught.value.hint == "--step with one of 12, 20, 40"


def test_the_export_of_an_earlier_versions_run_warns_of_missing_entries(tmp_path):
    create_run(tmp_path, make_saved(12)._replace(setup=change(make_setup(), optimizers={})))
    assert "tied weights" in export_model(tmp_path, None, tmp_path / "out")[1]
