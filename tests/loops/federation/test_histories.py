"""Random histories of failures on a virtual clock; QUORATE_ALL_CASES=1 runs a thousand."""

from __future__ import annotations

import tempfile
from functools import partial
from pathlib import Path

import pytest
import torch

from tests.integrations.launch import require_cases_pass
from tests.loops.federation import histories
from tests.loops.federation.virtual_fleet import SECONDS, Fleet
from tests.loops.federation.virtual_runs import OperatedWorld

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")]


def run_history(settings, events, seed):
    """Return the last model's loss, and the steps that it includes."""
    with pytest.MonkeyPatch.context() as monkeypatch, tempfile.TemporaryDirectory() as folder:
        monkeypatch.chdir(folder)
        world = OperatedWorld(monkeypatch, store_every=[1, 7, 1000][seed % 3])
        histories.record_rounds(monkeypatch, Path("rounds"))
        fleet = Fleet(world, settings, seed)
        for event in events:
            world.at(SECONDS * event.time, partial(fleet.cause, event))
        weights = [each for each in world.run() if each is not None]
        steps = histories.count_steps_of_last_model(Path("rounds"))
        for each in world.leftovers:
            if not each.is_killed and each.hello.version > 0:
                assert list(Path().glob(f"quorate-{each.hello.training:x}-*.safetensors"))
    assert world.stored[0].is_over
    assert world.stored[0].training not in {each.hello and each.hello.training for each in world.leftovers}
    assert world.compared
    assert all(torch.equal(each, weights[0]) for each in weights)
    assert all("holds another run" in each or "reloaded" in each for each in fleet.errors), fleet.errors
    if not any(each.kind == "fault" for each in events):
        assert not world.list_faults()
    return histories.compute_loss(weights[0]), steps


def require_loss_of_undisturbed_run(seed, loss, steps):
    """Compare a loss with that of the same machines without failures, which may need a tenth fewer samples."""
    if loss < 1.05:  # no model has a loss below 1
        return
    settings, _ = histories.draw_history(seed)
    steps = round(steps / 1.1)
    length = steps // histories.WORKERS
    while (undisturbed := run_history(settings | {"steps": length}, [], seed))[1] < steps:
        length = length * steps // undisturbed[1] + 2
    assert loss < 1.05 * undisturbed[0], settings


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1000) if histories.ALL_CASES else [*range(22), 58, 88, 200, 580, 639, 935])
def test_a_history_ends_applies_no_update_twice_and_has_the_loss_of_an_undisturbed_run(seed):
    settings, events = histories.draw_history(seed)
    events += histories.draw_operations(seed)
    require_loss_of_undisturbed_run(seed, *run_history(settings, events, seed))


@pytest.mark.slow
@pytest.mark.processes
def test_the_first_histories_do_so_on_real_processes(tmp_path):
    require_cases_pass("history_cases", tmp_path, package="loops.federation", ranks=1)
    for seed in histories.ON_PROCESSES:
        result = torch.load(tmp_path / "histories" / f"history-{seed}" / "result.pt")
        # On a busy machine, "auto" measures a slow link, and takes longer cycles than the virtual run does.
        if histories.draw_history(seed)[0]["program"] != "auto":
            require_loss_of_undisturbed_run(seed, *result)
