"""Make the samples of this folder with the code of the release whose files they are to be.

    cd EMPTY_FOLDER && PYTHONPATH=CHECKOUT_OF_THE_RELEASE python THIS_FOLDER/make_samples.py

It is written as a user's script for version 0.5; tests call parts of it with today's code. It takes the sites of
a queue, and the means to start their commands, from the samples of 0.3. All rows are generated.
"""

import json
import os
import random
import re
import runpy
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, chdir, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import tomli_w
import torch
from safetensors.torch import load_file

import quorate
from quorate.network.identity import provisioning
from quorate.runs import run, run_folder
from quorate.runs.recipe.recipe import load
from quorate.sites.home.site import Site
from quorate.sites.queue.entries import Queue

HERE = Path(__file__).resolve().parent
EARLIER = HERE.with_name("v0_3")

TABLE = {"name": "table", "file": "*.csv", "target": "back"}
EXACT = {
    "workers": 2,
    "task": {"name": "own_parts.py:masked_points"},
    "optimizer": {"name": "sgd", "lr": 0.5},
    "record": {"metrics": 1, "evaluate": 0, "checkpoint": 4},
}
ROUNDED = EXACT | {"task": TABLE | {"hidden": 4}, "optimizer": {"name": "adam", "lr": 0.02}}
INT4 = [{"name": "error_feedback"}, {"name": "int4"}]
INTERRUPTED = {
    "streaming_sgd": EXACT
    | {"program": {"name": "streaming_sgd", "steps": 8, "batch": 1, "fragments": 4, "overlap": 2}},
    "local_sgd": EXACT
    | {
        "program": {"name": "local_sgd", "steps": 8, "batch": 1, "overlap": 2},
        "period": {"name": "every", "tau": 3},
    },
    "streaming_int2": ROUNDED
    | {
        "program": {"name": "streaming_sgd", "steps": 12, "batch": 16, "fragments": 3, "overlap": 2, "lookahead": 1},
        "codec": [{"name": "int2"}],
    },
    "diloco": ROUNDED
    | {
        "program": {"name": "diloco", "steps": 18, "batch": 16, "fragments": 2, "overlap": 2},
        "period": {"name": "every", "tau": 3},
        "codec": INT4,
        "record": EXACT["record"] | {"checkpoint": 10},
    },
    "auto": ROUNDED
    | {
        "task": TABLE | {"hidden": 16},
        "program": {"name": "auto", "steps": 48, "batch": 16},
        "cluster": {"seconds_per_sample": 0.02, "uplink": 700, "downlink": 700, "latency": 0.01},
        "record": EXACT["record"] | {"checkpoint": 10},
    },
}
"""`auto` streams at its first checkpoint, and later chooses again. The others have a message in transit at theirs."""
FINISHED = {
    "table": ROUNDED | {"program": {"name": "synchronous_sgd", "steps": 40, "batch": 16}, "record": {"metrics": 20}},
    "regression": {
        "workers": 3,
        "task": TABLE,
        "program": {"name": "regression"},
        "study": {"unadjusted": True},
    },
}

WORKERS = ("north", "south", "west")
LOOP = {"steps": 24, "period": 4, "workers": 2, "overlap": 0, "outer_optimizer": "momentum"}
STOPPED_FEDERATIONS = {"loops_identity": LOOP | {"codec": "identity"}, "loops_int4": LOOP | {"codec": "int4"}}
STOPPED_AT = 12
NEW_FEDERATIONS = {
    "loops_overlap": LOOP | {"overlap": 2, "codec": "int8"},
    "loops_median": LOOP | {"workers": 3, "aggregator": "median"},
}
FEDERATIONS = STOPPED_FEDERATIONS | NEW_FEDERATIONS
"""The arguments of `quorate.distributed`, by run folder."""


def write_inputs() -> None:
    """Write the recipes, the tables of three sites, and the certificates of a federation."""
    Path("recipes").mkdir()
    for name in ("own_parts.py", "own_loop.py", "federated_loop.py"):
        shutil.copy(HERE / "recipes" / name, "recipes")
    for name, recipe in (INTERRUPTED | FINISHED).items():
        Path("recipes", f"{name}.toml").write_text(tomli_w.dumps(recipe))

    Path("sites").mkdir()
    generator = random.Random(0)
    for name in ("east", "north", "south"):
        lines = ["age,pain,floor,back"]
        for _ in range(80):
            age = generator.randint(20, 90)
            pain = generator.choice(["None", "Mild", "Severe"])
            floor = generator.choice(["4th", "5th"])
            is_back = age - 20 * (pain == "None") + generator.gauss(0, 25) > 50
            lines.append(f"{age},{pain},{floor},{'yes' if is_back else 'no'}")
        Path("sites", f"{name}.csv").write_text("\n".join(lines) + "\n")
    Path("new.csv").write_text("age,pain,floor\n25,None,4th\n85,Mild,5th\n50,Severe,4th\n")

    provisioning.init(Path("identities"), "loops", ["127.0.0.1"], days=36500)  # tests outlive usual certificates
    for name in WORKERS:
        provisioning.invite(Path("identities"), name, Path(f"{name}.json"), days=36500)


def simulate(name: str, out: Path, progress=None) -> dict:
    """Simulate a recipe, and return its result."""
    recipe = load(Path("recipes", f"{name}.toml"))
    return run.simulate(recipe, recipe.workers, out, Path("sites"), progress=progress)


def begin_simulation(name: str) -> None:
    """Simulate a recipe, and stop it after its first checkpoint, as Ctrl-C does."""

    def interrupt(step: int, metrics: dict) -> None:
        if step > INTERRUPTED[name]["record"]["checkpoint"]:
            raise KeyboardInterrupt

    with suppress(KeyboardInterrupt):
        simulate(name, Path(name), interrupt)
    assert not run_folder.is_over(Path(name))


def read_parameters(folder: Path) -> dict[str, list[float]]:
    """Return the flattened tensors of a finished run's model, by name."""
    return {name: each.flatten().tolist() for name, each in load_file(folder / "parameters.safetensors").items()}


def run_loop() -> dict:
    """Run `own_loop.py` in two processes, and return what the first one prints."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    group = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": "2"}
    words = [sys.executable, "recipes/own_loop.py"]
    with subprocess.Popen(words, env=group | {"RANK": "1"}, stdout=subprocess.DEVNULL) as second:
        try:
            output = subprocess.check_output(words, env=group | {"RANK": "0"}, timeout=250)
        finally:
            second.kill()
    return json.loads(output.splitlines()[-1])


@contextmanager
def start_python(log: Path, *words: object):
    """Yield a process of Python that writes to a file; kill it at the end, and add its output to an error."""
    with log.open("w") as file:
        process = subprocess.Popen([sys.executable, *map(str, words)], stdout=file, stderr=file)
    try:
        yield process
    except BaseException as error:
        error.add_note(f"{log.name}:\n{log.read_text()}")
        raise
    finally:
        process.kill()
        process.wait()


def wait_until(condition, processes: list[subprocess.Popen]):
    """Wait until a function returns something true, and return that; no process may fail before."""
    end = time.monotonic() + 120
    while not (found := condition()):
        assert not any(each.poll() for each in processes), "a process has failed"
        assert time.monotonic() < end, "the federation makes no progress"
        time.sleep(0.02)
    return found


@contextmanager
def start_server(name: str, log: Path, address: str = "127.0.0.1:0"):
    """Yield the process of a server of loops, and the address at which it listens."""
    options = f"--out {name} --identity identities --address {address} --control 127.0.0.1:0"
    with start_python(log, "-m", "quorate", "federation", "serve", *options.split()) as server:
        yield server, wait_until(lambda: re.search(r"listens for clients at (\S+)\n", log.read_text()), [server])[1]


def count_joins(name: str) -> int:
    """Return how often a worker has joined a federation."""
    return Path(name, "events.jsonl").read_text().count('"joined"')


def run_federation(name: str, last: int | None = None) -> list[dict]:
    """Begin or resume a federation of `federated_loop.py` with new processes, and return what the workers print.

    A resumed server of 0.5 does not wait for a new process in its first round, so the result would depend on timing. It
    does wait for workers that return with its model. So it is started a second time, before the workers' first step.

    Args:
        name: The run folder, which is a key of `FEDERATIONS`.
        last: The step after which an operator stops the server; None: train to the end.
    """
    settings = FEDERATIONS[name]
    names = WORKERS[: settings["workers"]]
    is_resumed = Path(name).exists()
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        server, address = stack.enter_context(start_server(name, scratch / "server"))
        workers = []
        for number, worker in enumerate(names):
            invitation = scratch / f"{worker}.json"
            invitation.touch(0o600)
            invitation.write_text(json.dumps(json.loads(Path(invitation.name).read_text()) | {"addresses": [address]}))
            words = ["recipes/federated_loop.py", invitation, number, json.dumps(settings), scratch]
            if last is not None:
                words.append(last)
            workers.append(stack.enter_context(start_python(scratch / worker, *words)))
        wait_until(lambda: len(list(scratch.glob("*.joined"))) == len(workers), [server, *workers])

        if is_resumed:
            server.kill()
            server.wait()
            joins = count_joins(name)
            server, _ = stack.enter_context(start_server(name, scratch / "second server", address))
            wait_until(lambda: count_joins(name) >= joins + len(workers), [server, *workers])
            time.sleep(0.5)  # for its requests to arrive; an update that is encoded twice changes the codec's residual
        (scratch / "begin").touch()

        processes = [server, *workers]
        if last is not None:
            wait_until(lambda: len(list(scratch.glob("*.paused"))) == len(workers), processes)
            subprocess.run([sys.executable, "-m", "quorate", "federation", "stop", name], check=True)
            server.wait(120)
            return []
        wait_until(lambda: all(each.poll() == 0 for each in processes), processes)
        return [json.loads(re.search(r'^{"first".*', (scratch / each).read_text(), re.M)[0]) for each in names]


def record_federation(name: str, scratch: Path) -> dict[str, list[float]]:
    """Finish a federation in two copies of the samples, and return the model on which all workers of both agree."""
    printed = []
    for copy in ("first", "second"):
        with chdir(shutil.copytree(".", scratch / f"{name}-{copy}")):
            printed += run_federation(name)
    assert all(each == printed[0] for each in printed)
    assert printed[0]["first"] == (STOPPED_AT if name in STOPPED_FEDERATIONS else 0)
    return printed[0]["model"]


def make_site_home(earlier: SimpleNamespace, scratch: Path) -> None:
    """Let two sites finish a training with DP-SGD, and keep the home and the table of one."""
    shutil.copytree(EARLIER, scratch, ignore=shutil.ignore_patterns("*-home", "queue", "privacy.jsonl"))
    for path in scratch.rglob("*"):
        path.chmod(0o700)
    os.environ["XDG_STATE_HOME"] = str(scratch)  # sites keep a second copy of their accounts there
    with chdir(scratch):
        Path("queue").mkdir()
        with earlier.Command(f"federation serve queue {earlier.SERVE}") as server:
            earlier.redirect_sites(server)
            with earlier.attend("north"), earlier.attend("south"):
                Queue(Path("queue")).submit(Path("recipes/private.toml"), "finished")
                server.wait_until(lambda: earlier.has_ended("finished"))
        earlier.shrink()
        earlier.remove_machine_paths()
    shutil.copytree(scratch / "north-home", "north-home")
    Path("north").mkdir()
    shutil.copy(EARLIER / "north/stays.csv", "north")
    shutil.copy(EARLIER / "recipes/private.toml", "recipes")


def make(scratch: Path) -> None:
    """Write all samples, and `expected.json` with the release's own results."""
    earlier = SimpleNamespace(**runpy.run_path(str(EARLIER / "make_samples.py")))
    torch.set_num_threads(1)
    write_inputs()

    results = {name: simulate(name, Path(name)) for name in FINISHED}
    shutil.rmtree("table/checkpoints", ignore_errors=True)
    with earlier.Command(f"predict table new.csv --out {scratch}/predicted.csv") as command:
        command.finish()
    for name in INTERRUPTED:
        begin_simulation(name)
        results[name] = simulate(name, scratch / name)
        resumed = run.resume(shutil.copytree(name, scratch / f"{name}-resumed"))
        assert resumed["parameters_sha256"] == results[name]["parameters_sha256"], name

    Path("loop").mkdir()
    loop = run_loop()
    resumed_loop = run_loop()
    assert resumed_loop["weights"] == loop["weights"]
    for name in STOPPED_FEDERATIONS:
        run_federation(name, STOPPED_AT)
    make_site_home(earlier, scratch / "queue")

    for folder in list(Path().glob("*/tensorboard")):
        shutil.rmtree(folder)  # its files are named for the machine
    earlier.shrink()
    earlier.remove_machine_paths()
    expected = {
        "quorate": quorate.__version__,
        "torch": str(torch.__version__),
        "parameters_sha256": {name: each["parameters_sha256"] for name, each in results.items()},
        "parameters": {name: read_parameters(scratch / name) for name in INTERRUPTED},
        "predicted": earlier.read_csv(scratch / "predicted.csv"),
        "spent": Site(Path("north-home")).spent_epsilon().total,
        "loop": loop["weights"],
        "federations": {name: record_federation(name, scratch) for name in FEDERATIONS},
    }
    Path("expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        make(Path(folder))
