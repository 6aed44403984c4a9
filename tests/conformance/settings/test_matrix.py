"""Each general setting has its meaning in each program, or `check` refuses it.

CI judges all settings with several workers, and a seeded sample of the other cells; `QUORATE_ALL_CASES=1` judges all.
"""

from __future__ import annotations

import os
import random

import pytest
from pydantic import create_model

from quorate.core import registry
from quorate.runs.recipe.recipe import SETTINGS
from quorate.training.optimizer import Update
from tests.conformance.settings.meanings import MEANINGS, judge, list_settings
from tests.conformance.settings.rows import find_row, list_rows

pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")

ALL_CASES = os.environ.get("QUORATE_ALL_CASES") == "1"
PROGRAMS = sorted(registry.names("program"))
SAMPLED = 3  # settings of each further row


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
def test_settings_have_their_meaning_or_are_refused(program):
    rows = list_rows(program, with_variants=True)
    main = find_row(program, "several", {}) or rows[0]
    for row in rows:
        settings = list_settings()
        if not ALL_CASES and row != main:
            settings = random.Random(str(row)).sample(settings, SAMPLED)
        for setting in settings:
            print(row, setting)
            judge(row, setting)


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
def test_each_program_clips_as_pytorch_does_or_refuses(program):
    judge(find_row(program, "several", {}) or list_rows(program)[0], "optimizer.clip_norm")


@pytest.mark.slow
@pytest.mark.parametrize("setting", list_settings())
def test_synchronous_training_refuses_only_buffers_of_clients(setting):
    refusal = judge(list_rows("synchronous_sgd")[1], setting)
    assert (refusal is not None) == (setting == "buffers.name=local"), refusal


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "setup", "variant", "setting"),
    [
        ("pipeline", "several", {}, "optimizer function, clipped"),
        ("sharded_sgd", "several", {}, "optimizer function, clipped"),
        ("sharded_sgd", "several", {"program.shards": "parameters"}, "optimizer function, scheduler"),
        ("sharded_sgd", "leaving", {}, "optimizer.clip_norm"),
        ("split_learning", "leaving", {}, "optimizer function, scheduler"),
        ("vertical_split_learning", "one", {}, "optimizer function"),
        ("audited_local_sgd", "several", {}, "optimizer function, scheduler"),
        ("parameter_server", "several", {"program.staleness": 1}, "optimizer function, scheduler"),
        ("parameter_server", "several", {"program.staleness": 1}, "optimizer.clip_norm"),
        ("parameter_server", "leaving", {}, "buffers.name=first"),
        ("synchronous_sgd", "one", {}, "learning_rate=constant"),
        ("local_sgd", "leaving", {}, "program.epochs"),
        ("diloco", "several", {}, "early_stopping.metric"),
    ],
)
def test_cells_with_code_of_their_own_are_equal(program, setup, variant, setting):
    assert judge(find_row(program, setup, variant), setting) is None


def test_sharded_optimizer_state_is_not_lost_silently():
    assert "the only copy" in judge(find_row("sharded_sgd", "leaving", {}), "optimizer with state")


@pytest.mark.integration
@pytest.mark.usefixtures("shared_tensors")
def test_pipeline_copies_that_share_their_gradient_clip_it_once():
    assert judge(find_row("pipeline", "several", {}), "optimizer.clip_norm") is None


@pytest.mark.slow
@pytest.mark.parametrize("program", ["local_sgd", "gossip", "push_sum", "streaming_sgd", "federated", "split_learning"])
def test_averaging_programs_need_no_measured_weights(program):
    assert find_row(program, "several", {}).step_weights is None


@pytest.mark.integration
@pytest.mark.parametrize("program", ["synchronous_sgd", "downpour"])
def test_an_ignored_setting_is_found(program, monkeypatch):
    monkeypatch.setattr(Update, "_clip", lambda self, parameters: None)
    with pytest.raises(AssertionError, match="relative error"):
        judge(find_row(program, "several", {}), "optimizer.clip_norm")


def test_a_new_setting_gets_a_column_that_fails_until_its_meaning_is_stated(monkeypatch):
    row = list_rows("synchronous_sgd")[0]
    monkeypatch.setitem(SETTINGS, "averaging", create_model("Averaging", decay=(float, 0.0)))
    assert set(list_settings()) - MEANINGS.keys() == {"averaging.decay"}
    with pytest.raises(AssertionError, match="no stated meaning"):
        judge(row, "averaging.decay")
