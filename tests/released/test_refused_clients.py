"""Real clients and sites of 0.9 are refused by today's server, and the reverse; after the upgrade, they continue."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress

import pytest
import tomli_w

from quorate.core.version import VERSION
from quorate.network.identity import provisioning
from quorate.runs import run_folder
from quorate.sites.queue.entries import Queue
from tests.released.old_code import make_environment

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]

OLD, TODAY = "0.9", "today"
PATIENCE = 400  # seconds, only against a process that hangs
PORTS = "--identity net --address 127.0.0.1:0 --control 127.0.0.1:0"
SERVE = "recipe.toml --out run --data ."
JOIN = "join north.json recipe.toml --data ."
ATTEND = "attend north.json --data . --rules rules.toml"
REMEDY = "install the server's version on all machines, and repeat the same command"
TABLE = {"name": "table", "file": "stays.csv", "target": "died"}
DIGITS = {"name": "digits"}
RECIPE = {
    "workers": 1,
    "task": TABLE,
    "program": {"name": "federated", "rounds": 2},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "comparison": {"clients": 0},
}


class Federation:
    """A server and the client `north`, each a process of some release."""

    def __init__(self, folder):
        self.folder = folder
        self._processes = {}
        provisioning.init(folder / "net", hosts=["127.0.0.1"])
        provisioning.invite(folder / "net", "north")
        rows = [f"{30 + row % 50},{('no', 'yes')[row % 50 > 24]}\n" for row in range(300)]
        (folder / "stays.csv").write_text("age,died\n" + "".join(rows))
        (folder / "rules.toml").write_text('tasks = ["table"]\n')
        self.write_recipe(RECIPE)

    def write_recipe(self, tables):
        (self.folder / "recipe.toml").write_text(tomli_w.dumps(tables))

    def serve(self, release, line):
        self.start("server", release, f"serve {line} {PORTS}")
        address = self.wait_for("server", r"listens for clients at (\S+)\n")[1]
        bundle = json.loads((self.folder / "net" / "invitations" / "north.json").read_text())
        (self.folder / "north.json").touch(0o600)
        (self.folder / "north.json").write_text(json.dumps(bundle | {"addresses": [address]}))

    def start(self, name, release, line):
        self.stop(name)
        environment = os.environ if release == TODAY else make_environment(release)
        with (self.folder / f"{name}.log").open("w") as log:
            self._processes[name] = subprocess.Popen(
                [sys.executable, "-m", "quorate", "federation", *line.split()],
                cwd=self.folder,
                env={**environment, "XDG_STATE_HOME": str(self.folder / "state")},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def finish(self, name):
        return self._processes[name].wait(PATIENCE)

    def stop(self, name):
        if name in self._processes:
            process = self._processes.pop(name)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            print(f"{name}:\n{self.read_log(name)}")

    def read_log(self, name):
        return (self.folder / f"{name}.log").read_text()

    def wait_for(self, name, pattern):
        end = time.monotonic() + PATIENCE
        while not (found := re.search(pattern, self.read_log(name))):
            assert self._processes[name].poll() is None, f"`{name}` has ended"
            assert time.monotonic() < end
            time.sleep(0.2)
        return found

    def assert_refused(self, release, line):
        """Run a client, which must end by itself, and name both versions and the remedy."""
        self.start("north", release, line)
        assert self.finish("north") == 1
        shown = " ".join(self.read_log("north").split())
        old, new = r"0\.9[^(]* \(protocol 1\)", rf"{re.escape(VERSION)} \(protocol \d+\)"
        own, of_server = (old, new) if release == OLD else (new, old)
        both = f"it runs quorate {own}, but the server runs quorate {of_server}: {REMEDY}"
        worded_by_0_9 = r"its protocol has version \d+, not 1: install the server's version"
        assert re.search(both if release == OLD else f"{both}|{worded_by_0_9}", shown)
        assert "Traceback" not in shown
        assert "retry" not in shown


@pytest.fixture
def federation(tmp_path):
    found = Federation(tmp_path)
    yield found
    found.stop("north")
    found.stop("server")


@pytest.mark.slow
@pytest.mark.parametrize("task", [TABLE, DIGITS], ids=["before agreeing on columns", "before training"])
def test_a_client_of_0_9_is_refused_and_takes_part_after_its_upgrade(federation, task):
    federation.write_recipe(RECIPE | {"task": task})
    federation.serve(TODAY, SERVE)
    federation.assert_refused(OLD, JOIN)
    federation.wait_for("server", f"`north` was rejected: .*{REMEDY}")

    federation.start("north", TODAY, JOIN)
    assert (federation.finish("north"), federation.finish("server")) == (0, 0)
    assert run_folder.read(federation.folder / "run")["status"] == "finished"


@pytest.mark.slow
@pytest.mark.parametrize("task", [TABLE, DIGITS], ids=["before agreeing on columns", "before training"])
def test_a_client_of_today_ends_at_a_server_of_0_9_and_takes_part_after_its_upgrade(federation, task):
    federation.write_recipe(RECIPE | {"task": task})
    federation.serve(OLD, SERVE)
    federation.assert_refused(TODAY, JOIN)

    federation.serve(TODAY, SERVE)
    federation.start("north", TODAY, JOIN)
    assert (federation.finish("north"), federation.finish("server")) == (0, 0)
    assert "rejected" not in federation.read_log("server")


@pytest.mark.slow
def test_a_private_client_spends_nothing_on_a_server_of_0_9(federation):
    federation.write_recipe(RECIPE | {"privacy": {"example_clip_norm": 1.0, "example_noise_multiplier": 1.0}})
    federation.serve(OLD, SERVE)
    federation.assert_refused(TODAY, JOIN)
    assert not list((federation.folder / "north-home").rglob("privacy.jsonl"))

    federation.serve(TODAY, SERVE)
    federation.start("north", TODAY, JOIN)
    assert (federation.finish("north"), federation.finish("server")) == (0, 0)
    assert (federation.folder / "north-home" / "privacy.jsonl").stat().st_size


@pytest.mark.slow
def test_a_site_keeps_its_home_while_only_it_or_only_its_server_is_upgraded(federation):
    def read_home():
        home = federation.folder / "north-home"
        changing = ("events.jsonl", "alive", "site.json")  # the last has the port, which each server here picks anew
        files = [each for each in home.rglob("*") if each.is_file() and each.name not in changing]
        return {each.relative_to(home): each.read_bytes() for each in files}

    queue = Queue(federation.folder / "queue")
    queue.folder.mkdir()
    federation.serve(OLD, "queue")
    queue.submit(federation.folder / "recipe.toml", "first")
    federation.start("north", OLD, ATTEND)
    federation.wait_for("north", "first: (refused|waits for you)")
    federation.stop("north")
    before = read_home()

    federation.assert_refused(TODAY, ATTEND)
    federation.serve(TODAY, "queue")
    federation.assert_refused(OLD, ATTEND)
    federation.wait_for("server", f"`north` was rejected: .*{REMEDY}")
    assert read_home() == before

    federation.start("north", TODAY, ATTEND)
    federation.wait_for("north", "connected to federation")
