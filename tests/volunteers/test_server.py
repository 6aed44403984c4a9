"""A training with a volunteer, as both start it: the server is a process, and the volunteer this one."""

from __future__ import annotations

import json
import re
import socket

import pytest

from quorate.core.errors import DataError, RecipeError, RunError
from quorate.network.identity import provisioning
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import load, parse
from quorate.volunteers import client, server
from quorate.volunteers.address import parse as parse_address
from tests.commands import started

RECIPE = """
workers = 3
[task]
name = "logistic_regression"
file = "tiny/train"
test_file = "tiny/test"
features = 4
[program]
name = "fed_buff"
rounds = 12
concurrency = 2
buffer = 2
gathering = 0.1
[optimizer]
name = "sgd"
lr = 0.1
[record]
metrics = 1
"""


@pytest.fixture
def recipe(tmp_path):
    """A recipe whose task reads two files, which are in the folder `data` beside it."""
    (tmp_path / "data" / "tiny").mkdir(parents=True)
    for name, count in (("train", 90), ("test", 20)):
        lines = [f"{i % 2} {1 + i % 2}:1 {3 + i % 2}:0.5" for i in range(count)]
        (tmp_path / "data" / "tiny" / name).write_text("\n".join(lines) + "\n")
    (tmp_path / "data" / "private").write_text("not for volunteers")
    (tmp_path / "recipe.toml").write_text(RECIPE)
    return tmp_path / "recipe.toml"


def free_ports():
    """Return the first of three ports in a row that are free."""
    for first in range(20000, 30000, 3):
        try:
            for port in range(first, first + 3):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            continue
        return first
    raise AssertionError("no ports are free")


@pytest.mark.slow
@pytest.mark.processes
def test_a_volunteer_gets_recipe_and_data_trains_and_is_credited(recipe, tmp_path):
    run, home, log = tmp_path / "run", tmp_path / "home", list[str]()
    words = ("volunteer", "serve", recipe, "--out", run, "--port", free_ports(), "--data", tmp_path / "data")
    with started(*words) as process:
        line = next(line for line in process.stderr if "volunteers join by typing" in line)
        address = parse_address(line.split()[-1])
        contribution = client.Contribution()
        measures = client.join(address, client.VolunteerSettings(home, name="<i>Zoë"), contribution, log.append)
        _, err = process.communicate(timeout=100)
    assert process.returncode == 0, err
    result, credits = run_folder.read(run)["result"], json.loads((run / "credits.json").read_text())
    assert measures["accuracy"] == result["accuracy"] == 1.0
    (row,) = credits["volunteers"]
    assert (row["name"], row["share"], row["clients"]) == ("<i>Zoë", 1.0, [0, 1])
    assert row["samples"] >= contribution.samples > 0
    assert row["samples"] % 30 == 0  # a third of the data in each update
    assert "&lt;i&gt;Zoë" in (run / "credits.html").read_text()
    (own,) = home.iterdir()
    assert {path.name for path in (own / "data").rglob("*") if path.is_file()} == {"train", "test"}
    assert any(re.search("enrolled as `<i>Zoë`, with 2 connections", line) for line in log)
    served = b"".join(path.read_bytes() for path in run.rglob("*") if path.is_file())
    assert not any(json.loads(path.read_text())["key"].encode() in served for path in own.glob("connection-*.json"))


@pytest.mark.integration
def test_a_run_that_can_not_begin_leaves_no_folder(recipe, tmp_path):
    with pytest.raises(DataError, match="no data folder was given"):
        server.serve(load(recipe), tmp_path / "run", None, port=free_ports())
    assert not (tmp_path / "run").exists()
    provisioning.init(tmp_path / "run" / "identity", "mine", port=(port := free_ports()), control_port=port + 1)
    with pytest.raises(DataError, match="no data folder was given"):
        server.serve(load(recipe), tmp_path / "run")
    assert (tmp_path / "run" / "identity" / "ca.key").exists()  # it was there before


@pytest.mark.integration
def test_mistakes_are_explained_before_the_task_is_loaded(recipe, tmp_path):
    chosen, where = load(recipe), tmp_path / "run"
    with pytest.raises(RecipeError, match="without a port") as error:
        server.serve(chosen, where, hosts=["train.example.org:80"])
    assert error.value.hint == "--port 9092"
    with pytest.raises(RecipeError, match="at most 65533"):
        server.serve(chosen, where, port=65534)
    port = free_ports()
    with socket.create_server(("127.0.0.1", port + 2)), pytest.raises(RunError, match=f"port {port + 2} can't be used"):
        server.serve(chosen, where, port=port)
    other = parse('[program]\nname = "synchronous_sgd"\nsteps = 1\n[optimizer]\nname = "sgd"\nlr = 0.1', "a", tmp_path)
    with pytest.raises(RunError, match="is not a federated program"):
        server.serve(other, where)
    assert not where.exists()
