"""Several machines are played by this one: a script named `ssh` runs the command here."""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import quorate
from quorate.core.errors import RecipeError, RunError
from quorate.engines.hosts import cluster, remote
from quorate.engines.hosts.kept_run import KeptRun, kept_runs_folder
from quorate.runs import engines
from quorate.runs.recipe.given import build_recipe
from quorate.runs.run import begin, load_recipe, resume, simulate
from tests.commands import output_of, until, write_signalling

RECIPE = {
    "workers": 2,
    "task": {"name": "digits"},
    "program": {"name": "synchronous_sgd", "steps": 3, "batch": 4},
    "optimizer": {"name": "sgd", "lr": 0.1},
}


@pytest.fixture(autouse=True)
def own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def pretend(folder: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    """Put a script named `ssh` on the path, in which "$1" is the machine's name, and "$2" the command."""
    path = folder / "ssh"
    path.write_text(f'#!/bin/sh\nwhile [ "$1" != "--" ]; do shift; done; shift\n{script}\n')
    path.chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}{os.pathsep}{os.environ['PATH']}")


@pytest.mark.integration
@pytest.mark.engine_run
def test_a_run_on_several_machines_has_the_result_of_a_simulated_one(tmp_path, monkeypatch):
    pretend(tmp_path, monkeypatch, 'exec sh -c "$2"')
    said: list[str] = []
    engine = engines.create_engine("hosts").with_options(hosts="localhost, office")
    result = begin(build_recipe(RECIPE, {}), engine, 2, tmp_path / "run", log=said.append)
    assert result["run"] == str(tmp_path / "run")
    assert said[0].startswith("starting one worker on each of localhost (")
    simulated = quorate.run(RECIPE, out=tmp_path / "simulated").result
    assert result["parameters_sha256"] == simulated["parameters_sha256"]
    assert quorate.load(tmp_path / "run").model is not None
    assert list(kept_runs_folder().iterdir()) == []
    assert not (tmp_path / "run" / "hosts.json").exists()


SEPARATE = 'printf "Welcome"; XDG_STATE_HOME="$XDG_STATE_HOME/$1 \'s" exec sh -c "$2"'
"""Each machine has a folder of its own."""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("without_reports")
def test_a_run_survives_the_loss_of_the_machine_that_started_it(tmp_path, monkeypatch):
    # The machine `b` kills the process that has started its ssh when the run's rank 1 asks for it.
    pretend(tmp_path, monkeypatch, f"export STARTER=$PPID; {SEPARATE}")
    recipe = write_signalling(tmp_path, "local_sgd")  # each worker has state of its own
    task = tmp_path / "blobs.py"
    task.write_text(task.read_text().replace('"parent": os.getppid()', '"parent": int(os.environ["STARTER"])'))
    status, _, err = output_of("run", recipe, "--hosts", "a,b", "--out", tmp_path / "run", SIGNAL="1 parent SIGKILL")
    assert status == -9
    name = json.loads((tmp_path / "run" / "hosts.json").read_text())["name"]
    assert f"quorate resume {name} --hosts a,b" in err
    for host in "ab":
        with monkeypatch.context() as there:
            there.setenv("XDG_STATE_HOME", str(tmp_path / "state" / f"{host} 's"))
            until(lambda: not KeptRun(name).describe()["running"])
            (kept,) = (KeptRun(name).run / "checkpoints").iterdir()
            assert 4 <= int(kept.name[5:13]) < 60
    with pytest.raises(RunError, match=f"no run `other` is stored on a, b; stored runs: {name}"):
        resume(tmp_path / "other", hosts="a,b")
    result = resume(tmp_path / "elsewhere" / name, hosts="b,a")
    expected = simulate(load_recipe(recipe, None, None), 2, tmp_path / "simulated")
    assert result["parameters_sha256"] == expected["parameters_sha256"]
    assert list((tmp_path / "state").glob("*/quorate/hosts/*")) == []


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("without_reports")
def test_a_stopped_run_continues_on_this_machine_with_the_state_of_all_workers(tmp_path, monkeypatch):
    pretend(tmp_path, monkeypatch, SEPARATE)
    recipe, run = write_signalling(tmp_path, "local_sgd"), tmp_path / "run"
    status, _, err = output_of("run", recipe, "--hosts", "a,b", "--out", run, SIGNAL="1 parent SIGHUP")
    assert status == 130, err
    assert "with a checkpoint of step" in err
    assert "--hosts a,b` continues the run on these machines" in err
    expected = simulate(load_recipe(recipe, None, None), 2, tmp_path / "simulated")
    assert resume(run)["parameters_sha256"] == expected["parameters_sha256"]


@pytest.mark.parametrize("name", ["my env", 'it\'s "$HOME" `x` !1 %s \\n\\', "né\nx*"])
def test_all_login_shells_start_a_python_with_any_path(name, tmp_path):
    python = tmp_path / name / "python"
    python.parent.mkdir()
    python.write_text('#!/bin/sh\necho "$@"\n')
    python.chmod(0o755)
    for shell in filter(shutil.which, ("sh", "dash", "bash", "zsh", "tcsh", "fish")):
        found = subprocess.run([shell, "-c", cluster.login_command(str(python))], capture_output=True, check=True)
        assert found.stdout.endswith(b"-m quorate.engines.hosts.remote\n"), shell


@pytest.mark.processes
def test_what_a_login_script_prints_is_skipped(tmp_path, monkeypatch):
    banner = r"""printf '1\n{"file": 2}\n[3]\n\377 {"no newline'; printf 'Welcome' >&2"""
    pretend(tmp_path, monkeypatch, f'{banner}; exec sh -c "$2"')
    host = cluster.Host("office")
    try:
        assert host.read_message(200)["versions"]["quorate"] == cluster.VERSION
        host._process.kill()
        with pytest.raises(RunError, match="`office` can't be used: the connection is lost"):
            host.read_message(200)
    finally:
        host.close()


def test_a_file_that_arrives_incomplete_replaces_nothing(tmp_path, monkeypatch):
    lines = r"""echo '{"versions": 1, "token": 1}'; read request; printf '{"file": "model", "size": 9}\nhalf'"""
    pretend(tmp_path, monkeypatch, lines)
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "model").write_text("before")
    host = cluster.Host("office")
    with pytest.raises(RunError, match="`model` has arrived incomplete"):
        host.fetch(tmp_path / "run")
    host.close()
    assert {each.name: each.read_text() for each in (tmp_path / "run").iterdir()} == {"model": "before"}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("script", "says"),
    [
        (
            'echo "$1: Permission denied (publickey)." >&2; exit 255',
            "`office` can't be used: office: Permission denied",
        ),
        ('echo "No module named quorate" >&2; exit 1', "`office` has no Quorate"),
    ],
)
def test_a_machine_that_can_not_be_used_is_named(tmp_path, monkeypatch, script, says):
    pretend(tmp_path, monkeypatch, script)
    with pytest.raises(RunError, match=says.replace("(", r"\(")), cluster.connect_hosts(["office", "home"], print):
        pass


class Pretended:
    """A machine whose answers are given."""

    def __init__(self, name, address, errors=(), **facts):
        self.name, self.errors = name, dict(errors)
        self.facts = {"addresses": address, "port": 1, "token": "", **facts}

    def send_request(self, peers):
        self.asked = peers

    def read_message(self, timeout):
        return {"errors": {key: self.errors.get(key) for key in self.asked}}


def test_hosts_use_the_interface_that_all_others_reach():
    both = {"docker0": "172.17.0.1", "eth0": "10.0.0.1"}
    hosts = [
        Pretended("a", both, {"b docker0": "another machine has this address"}),
        Pretended("b", both | {"eth0": "10.0.0.2"}, {"a docker0": "another machine has this address"}),
    ]
    found = cluster._choose_addresses(hosts)
    assert [host.facts["address"] for host in found] == ["10.0.0.1", "10.0.0.2"]
    assert [host.facts["interface"] for host in found] == ["eth0", "eth0"]


def test_unreachable_host_pair_is_routed_through_a_third_host():
    hosts = [Pretended(name, {"eth0": f"10.0.0.{k}"}) for k, name in enumerate("abc")]
    hosts[2].errors = {"a eth0": "timed out"}
    a, b, c = hosts
    assert cluster._choose_addresses(hosts) == [b, a, c]
    assert [each.facts["unreachable"] for each in hosts] == [[c], [], [a]]


def test_unreachable_host_pair_is_an_error_without_a_common_relay():
    hosts = [Pretended(name, {"eth0": f"10.0.0.{k}"}) for k, name in enumerate("abc")]
    hosts[2].errors = {"b eth0": "timed out"}
    hosts[1].errors = {"a eth0": "timed out"}
    with pytest.raises(RunError, match=r"`c` can't connect to `b` \(10.0.0.1\): timed out\nhint: allow TCP"):
        cluster._choose_addresses(hosts)


def test_other_versions_of_quorate_are_refused_and_of_torch_are_logged():
    said = []
    same = {"quorate": cluster.VERSION, "torch": "2.13"}
    hosts = [
        Pretended("a", {}, versions=same, ahead=0.0),
        Pretended("b", {}, versions=same | {"torch": "2.12"}, ahead=70.0),
    ]
    cluster._check_versions_and_clocks(hosts, said.append)
    assert "a 2.13, b 2.12" in said[0]
    assert "b +70 s" in said[1]
    hosts[1].facts["versions"]["quorate"] = "0.1"
    with pytest.raises(RunError, match=r"`b` has Quorate 0.1, this machine"):
        cluster._check_versions_and_clocks(hosts, said.append)


@pytest.mark.parametrize("names", ["one", "one,one", "one,-oProxyCommand=x", "one,two words"])
def test_host_list_needs_two_valid_names(names):
    with pytest.raises(RecipeError), cluster.connect_hosts(names.split(","), print):
        pass


@pytest.mark.integration
def test_remote_probe_imports_neither_torch_nor_numpy():
    script = "import sys, quorate.engines.hosts.remote; print('torch' in sys.modules or 'numpy' in sys.modules)"
    found = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert found.stdout == "False\n"


def test_address_probe_verifies_the_token_of_the_host():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        threading.Thread(target=remote._serve_token, args=(listening, b"mine"), daemon=True).start()
        port = listening.getsockname()[1]
        found = remote._probe_peers({"a": ["127.0.0.1", port, "mine"], "b": ["127.0.0.1", port, "hers"]})
    assert found == {"a": None, "b": "another machine has this address"}
