"""Runs of an experiment are found again, and go on where they were stopped."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from quorate.analyses import used_files
from quorate.analyses.experiments import trials
from quorate.analyses.experiments.trials import TRIALS, run_trials
from quorate.core.errors import DataError
from quorate.runs import run, run_folder
from quorate.runs.recipe.recipe import resolve
from tests.analyses.experiments.few import small


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def recipes(*seeds, **tables):
    return [replace(resolve(*small(**tables)), seed=seed) for seed in seeds]


@pytest.mark.integration
def test_a_run_has_the_result_of_the_same_recipe_alone_and_is_not_repeated(tmp_path, monkeypatch):
    done = []
    (first,) = run_trials(recipes(3), processes=1, progress=done.append)
    alone = run.simulate(recipes(3)[0], 2, tmp_path / "alone")
    assert first.result["parameters_sha256"] == alone["parameters_sha256"]
    assert first.measures == {name: alone[name] for name in ("accuracy", "loss")}
    assert first.folder.parent == TRIALS
    assert not (first.folder / "checkpoints").exists()
    monkeypatch.setattr(trials, "_simulate", None)
    (again,) = run_trials(recipes(3), progress=done.append)
    assert (again, again.reused, first.reused) == (first, True, False)
    assert done == [0, 1, 1]


@pytest.mark.integration
def test_each_seed_and_setting_gets_its_own_run_folder():
    before = run_trials([*recipes(0, 1), *recipes(0, optimizer={"name": "sgd", "lr": 0.1})], processes=1)
    assert len({each.folder for each in before}) == 3


@pytest.mark.integration
def test_an_interrupted_run_continues_from_its_checkpoint(monkeypatch):
    record = {"checkpoint": 4, "evaluate": 4}
    (whole,) = run_trials(recipes(0, record=record), processes=1)
    result = dict(whole.result)
    trials.shutil.rmtree(whole.folder)
    simulate = run.simulate

    def interrupted(*arguments, **more):
        with monkeypatch.context() as changed:
            changed.setattr(run_folder, "write_result", lambda *_, **__: (_ for _ in ()).throw(KeyboardInterrupt))
            return simulate(*arguments, **more)

    monkeypatch.setattr(run, "simulate", interrupted)
    with pytest.raises(KeyboardInterrupt):
        run_trials(recipes(0, record=record), processes=1)
    (again,) = run_trials(recipes(0, record=record), processes=1)
    assert again.result["parameters_sha256"] == result["parameters_sha256"]


@pytest.mark.integration
def test_a_run_that_was_interrupted_is_not_continued_after_a_file_that_it_read_has_changed(tmp_path, monkeypatch):
    def interrupted(*_, **__):
        (tmp_path / "setting").read_text()
        raise KeyboardInterrupt

    (tmp_path / "setting").write_text("1")
    with monkeypatch.context() as changed:
        changed.setattr(used_files, "_earlier", {})  # as if another process ran it
        changed.setattr(run_folder, "write_result", interrupted)
        with pytest.raises(KeyboardInterrupt):
            run_trials(recipes(0), processes=1)
    (begun,) = TRIALS.glob("small-*")
    (tmp_path / "setting").write_text("2")
    assert run_trials(recipes(0), processes=1)[0].folder == begun.with_name(f"{begun.name}-2")
    assert not run_folder.is_over(begun)


@pytest.mark.integration
def test_a_command_waits_for_a_run_of_another_one_and_reuses_it(monkeypatch):
    lock, simulate, waits, futures = trials.lock_file, trials._simulate, threading.Event(), []

    def announce(path):
        if threading.current_thread() is not threading.main_thread():
            waits.set()
        return lock(path)

    def start_other(trial, folder):
        futures.append(pool.submit(trials._run_trial, trial))
        assert waits.wait(60)
        simulate(trial, folder)

    monkeypatch.setattr(trials, "lock_file", announce)
    monkeypatch.setattr(trials, "_simulate", start_other)
    with ThreadPoolExecutor(1) as pool:
        (first,) = run_trials(recipes(0), processes=1)
    (second,) = (each.result() for each in futures)
    assert (second, second.reused, first.reused) == (first, True, False)


@pytest.mark.integration
def test_a_run_that_diverges_fails_alone():
    diverging = {"name": "sgd", "lr": 1e38}
    well, failed = run_trials([*recipes(0), *recipes(0, optimizer=diverging)], processes=1)
    assert not well.failed
    assert "not finite" in failed.failed
    assert failed.measures == {}


@pytest.mark.integration
def test_missing_data_are_refused_before_the_first_run(tmp_path):
    with pytest.raises(DataError):
        run_trials(recipes(0, task={"name": "mnist"}), tmp_path)
    assert not TRIALS.exists()


@pytest.mark.slow
def test_processes_give_the_same_results():
    alone = [each.result["parameters_sha256"] for each in run_trials(recipes(0, 1, 2), processes=1)]
    trials.shutil.rmtree(TRIALS)
    together = run_trials(recipes(0, 1, 2), processes=2)
    assert [each.result["parameters_sha256"] for each in together] == alone
