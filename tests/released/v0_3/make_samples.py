"""Make the samples of this folder with the code of the release whose files they are to be.

    cp -r make_samples.py recipes EMPTY_FOLDER && cd EMPTY_FOLDER
    PYTHONPATH=CHECKOUT_OF_THE_RELEASE python make_samples.py

Tests call it with today's code, so it has today's imports; those of version 0.3 are in commit bdd8d333. Commands run as
processes of their own, and those of unfinished samples are killed with SIGKILL.
"""

import csv
import hashlib
import json
import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import chdir, closing, suppress
from pathlib import Path

import tomli_w
import torch

import quorate
from quorate.network.identity import provisioning
from quorate.runs import run, run_folder
from quorate.runs.recipe.recipe import load
from quorate.sites.home.site import Site
from quorate.sites.queue.entries import Queue

SITES = ("north", "south")
SWEEP = "sweep recipes/sweep.toml program.batch=4,8 --seeds 2 --processes 1"
SERVE = "--identity identities --address 127.0.0.1:0 --control 127.0.0.1:0"

EXACT = {
    "workers": 2,
    "task": {"name": "own_parts.py:points"},
    "program": {"name": "synchronous_sgd", "steps": 12, "batch": 8},
    "optimizer": {"name": "sgd", "lr": 0.5},
    "record": {"metrics": 1, "evaluate": 4, "checkpoint": 4},
}
RECONNECT = {"federation": {"reconnect": 0.02, "reconnect_most": 0.2}}
FEDERATED = RECONNECT | {
    "program": {"name": "federated", "rounds": 6, "cohort": 2, "quorum": 2, "epochs": 1, "batch": 64},
    "algorithm": {"name": "own_parts.py:Halfway"},
    "comparison": {"clients": 0},
    "record": {"metrics": 1, "evaluate": 1, "checkpoint": 2},
}
RECIPES = {
    "simulator": EXACT
    | {
        "workers": 4,
        "program": EXACT["program"] | {"name": "hierarchical_local_sgd"},
        "sites": {"ranks": [[0, 1], [2, 3]]},
        "site_period": {"name": "every", "tau": 3},
        "period": {"name": "every", "tau": 6},
    },
    "processes": EXACT | {"program": EXACT["program"] | {"name": "local_sgd"}, "period": {"name": "every", "tau": 3}},
    "elastic": EXACT,
    "sweep": EXACT,
    "relayed": EXACT | RECONNECT,
    "federated": EXACT | FEDERATED,
    "private": {
        "task": {"name": "table", "file": "stays.csv", "target": "back", "model": "linear"}
        | {"categories": {"back": ["no", "yes"], "ward": ["east", "west"]}},
        "program": {"name": "federated", "rounds": 2, "quorum": 2, "epochs": 1, "batch": 50},
        "optimizer": {"name": "sgd", "lr": 0.5},
        "privacy": {"example_clip_norm": 1.0, "example_noise_multiplier": 2.0, "max_epsilon": 20.0},
        "comparison": {"clients": 0},
        "federation": RECONNECT["federation"] | {"purpose": "readmission"},
    },
    "table": {
        "workers": 2,
        "task": {"name": "table", "file": "stays.csv", "target": "back", "hidden": 8},
        "program": {"name": "synchronous_sgd", "steps": 100, "batch": 16},
        "optimizer": {"name": "adam", "lr": 0.05},
    },
    "language_model": {
        "workers": 2,
        "task": {"name": "language_model", "file": "counting.txt", "length": 32, "layers": 2, "width": 16, "heads": 2},
        "program": {"name": "synchronous_sgd", "steps": 200, "batch": 4},
        "optimizer": {"name": "adam", "lr": 0.01},
    },
}
RULES = {
    "tasks": ["table"],
    "approve": "rules",
    "secure_aggregation": False,
    "min_sites": 2,
    "report": {"organisation": "A Hospital", "officer": "Zoë Doe"},
}


class Command:
    """The command `quorate` in a process group of its own, which is killed when the context ends."""

    def __init__(self, line: str, seconds_per_loss: float = 0.0):
        self._line, self._environment = line, os.environ | {"SECONDS_PER_LOSS": str(seconds_per_loss)}

    def __enter__(self):
        self._folder = tempfile.TemporaryDirectory()
        self._log = Path(self._folder.name, "log")
        words = [sys.executable, "-m", "quorate", *self._line.split()]
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                words, stdout=log, stderr=log, env=self._environment, start_new_session=True
            )
        return self

    def __exit__(self, kind, error, traceback):
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        if error is not None:
            error.add_note(f"quorate {self._line}\n{self._log.read_text()}")
        self._folder.cleanup()

    def wait_until(self, condition):
        """Wait until a function returns something true, and return that; the command must not end before."""
        end = time.monotonic() + 250
        while True:
            running = self._process.poll() is None
            if found := condition():
                return found
            assert running, "the command has ended"
            assert time.monotonic() < end, "the command makes no progress"
            time.sleep(0.02)

    def find(self, pattern: str) -> str:
        """Wait until the output matches a regular expression, and return its group."""
        return self.wait_until(lambda: re.search(pattern, self._log.read_text()))[1]

    def finish(self) -> str:
        """Wait until the command has ended without an error, and return its output."""
        assert self._process.wait(250) == 0
        return self._log.read_text()


def redirect_sites(server: Command) -> str:
    """Write the address at which a federation's server listens into the sites' bundles, and return it."""
    address = server.find(r"listens for clients at (\S+)\n")
    for name in SITES:
        bundle = Path(f"{name}.json")
        bundle.write_text(json.dumps(json.loads(bundle.read_text()) | {"addresses": [address]}, indent=1) + "\n")
    return address


def attend(name: str, seconds_per_loss: float = 0.0, options: str = "") -> Command:
    """Return the command of a site."""
    line = f"federation attend {name}.json --data {name} --rules rules.toml --code recipes {options}"
    return Command(line, seconds_per_loss)


def has_reached(folder: Path, step: int) -> bool:
    """Return whether a run has recorded a step or round."""
    path = folder / "metrics.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return any(json.loads(line)["step"] >= step for line in lines)


def has_ended(training: str) -> bool:
    """Return whether a training of the queue is over, and each site has written its report."""
    entry = Queue(Path("queue")).find(training)
    assert entry.state != "failed", entry.why
    reports = [list(Path(f"{name}-home", "reports").glob(f"{training}-*.html")) for name in SITES]
    return entry.state == "finished" and all(reports)


def begin_queue() -> None:
    """Finish two trainings with the sites, and kill all processes during a third, while a fourth waits."""
    queue = Queue(Path("queue"))
    queue.folder.mkdir()
    shutil.copy("recipes/own_parts.py", queue.folder)
    with Command(f"federation serve queue {SERVE}") as server:
        redirect_sites(server)
        with attend("north", 0.5), attend("south", 0.5):
            queue.submit(Path("recipes/private.toml"), "finished")
            server.wait_until(lambda: has_ended("finished"))
            queue.submit(Path("recipes/federated.toml"), "undisturbed")
            server.wait_until(lambda: has_ended("undisturbed"))
            queue.submit(Path("recipes/federated.toml"), "interrupted")
            server.wait_until(lambda: has_reached(queue.run("interrupted"), 1))
            queue.submit(Path("recipes/private.toml"), "waiting")
            server.wait_until(lambda: has_reached(queue.run("interrupted"), 3))
    assert [each.state for each in queue.entries()] == ["running", "waiting", "finished", "finished"]


def continue_queue() -> None:
    """Start the server and the sites again, and wait until all trainings are over."""
    with Command(f"federation serve queue {SERVE}") as server:
        redirect_sites(server)
        with attend("north"), attend("south"):
            server.wait_until(lambda: has_ended("interrupted") and has_ended("waiting"))


def run_federation(name: str, last: int | None = None) -> None:
    """Begin or resume a single training with a server and two clients.

    Args:
        last: the round or step after which all three are killed; None: train to the end.
    """
    folder, slow = Path(name, "run"), 0.0 if last is None else 0.5
    join = "federation join {0}.json recipes/{1}.toml --part {2}/2 --home {1}/{0}".format
    with Command(f"federation serve recipes/{name}.toml --out {folder} {SERVE}") as server:
        redirect_sites(server)
        with Command(join("north", name, 0), slow) as north, Command(join("south", name, 1), slow) as south:
            if last is not None:
                server.wait_until(lambda: has_reached(folder, last))
                return
            for each in (server, north, south):
                each.finish()


def read_trials() -> dict[str, dict]:
    """Return `run.json` of each trial of the sweep, by the name of its folder."""
    return {path.parent.name: json.loads(path.read_text()) for path in Path("runs/trials").glob("*/run.json")}


def begin_sweep() -> None:
    """Kill a sweep of four trials during the third one."""

    def third_has_checkpoint() -> bool:
        running = [name for name, facts in read_trials().items() if facts["status"] == "running"]
        return len(read_trials()) == 3 and any(has_reached(Path("runs/trials", name), 6) for name in running)

    with Command(SWEEP, 0.2) as sweep:
        sweep.wait_until(third_has_checkpoint)
    assert sorted(each["status"] for each in read_trials().values()) == ["finished", "finished", "running"]


def write_inputs() -> None:
    """Write recipes, rules, and the data of the two sites."""
    for name, recipe in RECIPES.items():
        Path("recipes", f"{name}.toml").write_text(tomli_w.dumps(recipe))
    code = hashlib.sha256(Path("recipes/own_parts.py").read_bytes()).hexdigest()
    Path("rules.toml").write_text(tomli_w.dumps({"code": [code]} | RULES), encoding="utf-8")
    for number, name in enumerate(SITES):
        Path(name).mkdir()
        lines = ["age,days,ward,back"]
        for i in range(number, 500, 2):
            age, days, ward = 20 + i * 37 % 70, 1 + i * 11 % 17, ("east", "west")[i // 2 % 2]
            lines.append(f"{age},{days if i % 25 else ''},{ward},{'yes' if age + 3 * days > 80 else 'no'}")
        Path(name, "stays.csv").write_text("\n".join(lines) + "\n")
    Path("north/counting.txt").write_text("one two three four five six seven. " * 60)
    Path("new.csv").write_text("ward,age,days\neast,25,2\nwest,85,15\nwest,50,\neast,60,9\nsouth,30,4\n")


def read_csv(path: Path | str) -> list[list[str]]:
    """Return the rows of a CSV file."""
    return list(csv.reader(Path(path).read_text(encoding="utf-8-sig").splitlines()))


def remove_machine_paths() -> None:
    """Make the paths in all files relative, so that the samples can be copied."""
    here = str(Path.cwd()).encode()
    for path in filter(Path.is_file, Path().rglob("*")):
        if here in (content := path.read_bytes()):
            assert path.suffix in (".json", ".jsonl"), path
            path.write_bytes(content.replace(here, b"."))


def shrink() -> None:
    """Delete pages and caches, and let SQLite merge the write-ahead logs of killed servers into their databases."""
    for page in Path().rglob("*.html"):
        page.unlink()  # up to 5 MB each
    for folder in list(Path().rglob("__pycache__")):
        shutil.rmtree(folder)
    for path in Path().rglob("*.sqlite"):
        with closing(sqlite3.connect(path)) as database:
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def make(scratch: Path) -> None:
    """Write all samples, and `expected.json` with the release's own results."""
    torch.set_num_threads(1)
    write_inputs()
    recipes = {name: load(Path("recipes", f"{name}.toml")) for name in RECIPES if name != "private"}
    provisioning.init(Path("identities"), "hospitals", ["127.0.0.1"], days=36500)  # tests outlive usual certificates
    for name in SITES:
        provisioning.invite(Path("identities"), name, Path(f"{name}.json"), days=36500)

    results = {}
    for name in ("table", "language_model"):
        results[name] = run.simulate(recipes[name], 2, Path(name), Path("north"))
        shutil.rmtree(Path(name, "checkpoints"), ignore_errors=True)
    with Command(f"predict table new.csv --out {scratch}/predicted.csv") as command:
        command.finish()
    with Command("generate language_model one --temperature 0 --max-tokens 24 --json") as command:
        texts = json.loads(command.finish().splitlines()[-1])["texts"]

    begin_sweep()
    for name, last in (("relayed", 9), ("federated", 3)):
        run_federation(name, last)
        assert run_folder.read(Path(name, "run"))["status"] == "running"
    options = {"elastic": "--workers 2 --elastic", "processes": "--workers 2", "simulator": "--simulate 4"}
    for name, words in options.items():
        with Command(f"run recipes/{name}.toml {words} --out {name}", 0.4) as command:
            command.wait_until(lambda name=name: has_reached(Path(name), 9))
        assert run_folder.read(Path(name))["status"] == "running"
    for name in (*options, "federated", "relayed"):
        train = {"processes": run.processes, "elastic": run.elastic}.get(name, run.simulate)
        results[name] = train(recipes[name], recipes[name].workers, scratch / name)
    begin_queue()

    shrink()
    remove_machine_paths()
    with chdir(shutil.copytree(".", scratch / "continued")):
        continue_queue()
        queued = {each.name: run_folder.read(each)["result"] for each in Path("queue/runs").iterdir()}
        spent = Site(Path("north-home")).spent_epsilon().total
        shutil.rmtree("runs")
        with Command(SWEEP) as command:
            command.finish()
        trials = read_trials()
    assert queued["interrupted"]["parameters_sha256"] == queued["undisturbed"]["parameters_sha256"]

    results["queue"] = queued["undisturbed"]
    expected = {
        "quorate": quorate.__version__,
        "torch": str(torch.__version__),
        "parameters_sha256": {name: each["parameters_sha256"] for name, each in results.items()},
        "trials": {name: each["result"]["parameters_sha256"] for name, each in sorted(trials.items())},
        "metrics": {name: queued[name]["metrics"] for name in ("finished", "waiting")},
        "spent": spent,
        "predicted": read_csv(scratch / "predicted.csv"),
        "texts": texts,
    }
    Path("expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        make(Path(folder))
