"""Real workers and servers of earlier releases, started from their commits, train with those of this one."""

from __future__ import annotations

import ast
import json
import os
import signal
import subprocess
import sys
from contextlib import suppress

import pytest
import torch
from pydantic import BaseModel
from safetensors.torch import load_file

from quorate.core.jsonl import read_lines
from quorate.loops._federation import naming, setup, wire
from quorate.loops._federation.revisions import REVISIONS
from quorate.network.identity import provisioning
from quorate.programs._rounds import messages
from tests.commands import until
from tests.copies import copying
from tests.loops.federation.machines import find_port
from tests.released import fleet_script
from tests.released.fleet_script import DECAY_STEPS, WORKERS, create, draw_batch, take_step
from tests.released.old_code import COMMITS, ROOT, extract_release, make_environment

pytestmark = pytest.mark.processes

MAIN = "main"
# With equal weights, the best model does not depend on the workers' speeds.
AUTO = {"program": "auto", "weighting": "equal"}
LOCAL_SGD = {"program": "local_sgd", "steps": 12, "period": 4, "overlap": 0, "codec": "identity"}


class Fleet:
    """Starts the processes of one run in a folder."""

    def __init__(self, folder):
        self.folder = folder
        self.processes = []
        provisioning.init(folder / "net", "test", ["127.0.0.1"], port=find_port(), control_port=find_port())
        for number in range(WORKERS):
            provisioning.invite(folder / "net", f"w{number}", folder / f"w{number}.json")

    def train(self, server, workers, settings):
        """Train with a server and workers of given releases, and return the model, which all of them must have."""
        self._start(server, "server", "-m", "quorate", "federation", "serve", "--identity", "net", "--out", "run")
        for release in dict.fromkeys(workers):
            numbers = [str(number) for number, each in enumerate(workers) if each == release]
            self._start(release, "workers", fleet_script.__file__, json.dumps(settings), *numbers)
        until(lambda: any(self._list_statuses()) or None not in self._list_statuses(), 280)
        assert set(self._list_statuses()) == {0}, self.read_log("server") + self.read_log("workers")
        state = load_file(self.folder / "run" / "parameters.safetensors")
        for number in range(WORKERS):
            torch.testing.assert_close(dict(torch.load(self.folder / f"w{number}.pt")), state, rtol=0, atol=0)
        assert "invalid" not in self.read_log("server") + self.read_log("workers")
        model, _ = create()
        model.load_state_dict(state)
        return model

    def read_log(self, name):
        return " ".join((self.folder / f"{name}.log").read_text().split())

    def _list_statuses(self):
        return [each.poll() for each in self.processes]

    def _start(self, release, name, *words):
        environment = {**os.environ, "PYTHONPATH": str(ROOT)} if release == MAIN else make_environment(release)
        with (self.folder / f"{name}.log").open("a") as log, copying("all"):
            process = subprocess.Popen(
                [sys.executable, *words],
                cwd=self.folder,
                env=environment | {"OMP_NUM_THREADS": "1"},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.processes.append(process)


@pytest.fixture
def fleet(tmp_path):
    fleet = Fleet(tmp_path)
    yield fleet
    for each in fleet.processes:
        with suppress(ProcessLookupError):
            os.killpg(each.pid, signal.SIGKILL)
        each.wait()


def compute_accuracy(model):
    """Test on new samples of all workers; a model of one worker's classes has at most a third of them right."""
    x, labels = draw_batch(range(WORKERS), 2000, torch.Generator().manual_seed(99))
    return (model(x).argmax(1) == labels).float().mean().item()


def train_on_pooled_data(kind):
    model, optimizer = create(kind)
    generator = torch.Generator().manual_seed(0)
    for step in range(-DECAY_STEPS, DECAY_STEPS):
        take_step(model, optimizer, draw_batch(range(WORKERS), 32, generator), max(0, step))
    return model


def train_by_local_sgd():
    """Return the state after plain PyTorch has averaged three models as `LOCAL_SGD` says."""
    replicas = [(*create(), torch.Generator().manual_seed(number)) for number in range(WORKERS)]
    for _ in range(LOCAL_SGD["steps"] // LOCAL_SGD["period"]):
        for number, (model, optimizer, generator) in enumerate(replicas):
            for _ in range(LOCAL_SGD["period"]):
                take_step(model, optimizer, draw_batch([number], 32, generator))
        states = [model.state_dict() for model, _, _ in replicas]
        mean = {name: torch.stack([each[name] for each in states]).mean(0) for name in states[0]}
        for model, _, _ in replicas:
            model.load_state_dict(mean)
    return mean


@pytest.mark.parametrize(
    ("workers", "optimizer", "most_lost"),
    [(["0.6"] * 3, "sgd", 0.04), (["0.7"] * 3, "adam", 0.04), (["0.6", "0.6", MAIN], "adam", 0.12)],
    ids=["0.6", "0.7", "mixed"],
)
def test_old_workers_with_different_data_finish_a_run_of_auto(fleet, workers, optimizer, most_lost):
    accuracy = compute_accuracy(fleet.train(MAIN, workers, AUTO | {"optimizer": optimizer}))
    log = fleet.read_log("server")
    assert "the workers' data differ" in log
    assert "momentum is unknown" not in log
    for number, release in enumerate(workers):
        assert (f"`w{number}` runs quorate {release}, which can't share gradients" in log) == (release != MAIN)
    assert accuracy > compute_accuracy(train_on_pooled_data(optimizer)) - most_lost


def test_workers_of_0_7_finish_a_masked_run(fleet):
    model = fleet.train(MAIN, ["0.7"] * 3, LOCAL_SGD | {"secure_aggregation": True})
    assert "the server reads only sums" in fleet.read_log("server")
    torch.testing.assert_close(dict(model.state_dict()), train_by_local_sgd(), rtol=0, atol=1e-3)


@pytest.mark.parametrize("server", ["0.6", "0.7"])
def test_workers_finish_a_run_with_an_old_server(fleet, server):
    model = fleet.train(server, [MAIN] * 3, LOCAL_SGD)
    assert json.loads((fleet.folder / "run" / "run.json").read_text())["quorate"].startswith(server)
    assert "Warning" not in fleet.read_log("workers")
    assert any("loss" in each for each in read_lines(fleet.folder / "run" / "metrics.jsonl"))
    torch.testing.assert_close(dict(model.state_dict()), train_by_local_sgd(), rtol=0, atol=1e-5)


def read_old_fields(release):
    """Return the annotated names of each class in a release's modules of messages, with those of its bases."""
    package = extract_release(release) / "quorate"
    paths = [package / "programs" / "_rounds" / "messages.py"]
    paths += [path for name in ("wire", "setup", "naming") for path in package.glob(f"**/_federation/{name}.py")]
    fields = {}
    for path in paths:
        for node in ast.parse(path.read_text()).body:
            if isinstance(node, ast.ClassDef):
                own = {each.target.id for each in node.body if isinstance(each, ast.AnnAssign)}
                fields[node.name] = own.union(*(fields.get(ast.unparse(base), ()) for base in node.bases))
    return fields


@pytest.mark.parametrize(
    "revision", [each for each in REVISIONS if each.release in COMMITS], ids=lambda each: each.release
)
def test_a_revision_has_exactly_the_messages_and_fields_of_its_release(revision):
    old = read_old_fields(revision.release)
    for module in (messages, wire, setup, naming):
        for name, kind in vars(module).items():
            is_message = isinstance(kind, type) and issubclass(kind, BaseModel) and kind.__module__ == module.__name__
            if is_message and revision.reads(kind) and kind is not wire.RunClaim:  # which only new fields hold
                assert kind.model_fields.keys() - revision.list_unknown_fields(kind).keys() == old[name], name
