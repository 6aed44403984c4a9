"""Runs in a local SQLite store, read back by MLflow's client."""

import os
import warnings
from pathlib import Path
from unittest import mock

import pytest

import quorate
from quorate.core.errors import QuorateWarning
from quorate.runs.trackers import TrackedRun
from quorate.runs.trackers.mlflow import Mlflow
from tests.runs.trackers.support import RECIPE, recorded, stop, without_times

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def mlflow(tmp_path_factory):
    uri = f"sqlite:///{tmp_path_factory.mktemp('mlflow')}/mlflow.db"
    with mock.patch.dict(os.environ, MLFLOW_DISABLE_TELEMETRY="true", MLFLOW_TRACKING_URI=uri):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of MLflow's own use of its dependencies
            import mlflow

            mlflow.set_experiment("mine")
        yield mlflow


def history(mlflow, run_id):
    client = mlflow.MlflowClient()
    names = client.get_run(run_id).data.metrics
    return sorted(
        (each.key, each.step, each.value) for name in names for each in client.get_metric_history(run_id, name)
    )


def find(mlflow, condition):
    return mlflow.search_runs(experiment_names=["mine"], filter_string=condition, output_format="list")


@pytest.mark.slow
def test_the_store_holds_the_metrics_and_settings_of_the_run_folder(mlflow):
    quorate.run(RECIPE, out="whole", track="mlflow")
    (run,) = find(mlflow, "run_name = 'whole'")
    assert history(mlflow, run.info.run_id) == recorded(Path("whole"))
    assert (run.info.status, run.data.params["optimizer.lr"]) == ("FINISHED", "0.1")


@pytest.mark.slow
def test_a_killed_run_is_continued(mlflow):
    stop("mlflow")
    assert [run.info.status for run in find(mlflow, "run_name = 'run'")] == ["KILLED"]
    quorate.resume("run", track="mlflow")
    (run,) = find(mlflow, "run_name = 'run'")
    assert run.info.status == "FINISHED"
    assert without_times(history(mlflow, run.info.run_id)) == without_times(recorded(Path("run")))


@pytest.mark.slow
def test_an_open_run_is_used_and_left_open_and_is_the_parent_of_a_comparison(mlflow):
    with mlflow.start_run() as own:
        run_id = own.info.run_id
        mlflow.log_param("seed", "mine")
        quorate.run(RECIPE, out="inside", track="mlflow")
        quorate.compare(RECIPE, RECIPE | {"seed": 1}, track="mlflow")
        assert mlflow.get_run(run_id).info.status == "RUNNING"
    assert history(mlflow, run_id) == recorded(Path("inside"))
    assert mlflow.get_run(run_id).data.params["seed"] == "mine"
    assert len(find(mlflow, f"tags.mlflow.parentRunId = '{run_id}'")) == 2


def test_a_second_training_in_an_open_run_becomes_its_child(mlflow, tmp_path):
    def start(lr, previous_id=None):
        return Mlflow().start(TrackedRun("two", tmp_path, {"program.name": "gossip", "lr": lr}, None, previous_id))

    with mlflow.start_run() as own:
        first = start(1)
        with pytest.warns(QuorateWarning, match="already holds another training"):
            second = start(2)
        assert (start(1, first), start(2, second)) == (own.info.run_id, second)  # as when they are resumed
    child = mlflow.get_run(second).data
    assert (child.params["lr"], child.tags["mlflow.parentRunId"]) == ("2", first)


def test_names_that_mlflow_refuses_are_replaced_and_stay_apart(mlflow, tmp_path):
    tracker, names = Mlflow(), ["top@5", "top_5", "top#5", "../up", "/a//b/", ".", "", "x" * 300]
    run_id = tracker.start(TrackedRun("names", tmp_path, {"long": "x" * 7000} | {f"p{k}": k for k in range(150)}))
    with pytest.warns(QuorateWarning, match="can't store the name"):
        tracker.log({1: {name: float(k) for k, name in enumerate(names)}})
    stored = mlflow.get_run(run_id).data.metrics
    assert (stored["top_5"], sorted(stored.values())) == (1, list(range(len(names))))
