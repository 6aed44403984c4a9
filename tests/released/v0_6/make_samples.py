"""Make the samples of this folder with the code of the release whose files they are to be.

    cd EMPTY_FOLDER && PYTHONPATH=CHECKOUT_OF_THE_RELEASE python THIS_FOLDER/make_samples.py

It is written as a user's script for version 0.6; tests call parts of it with today's code. It takes the means to start
commands from the scripts of 0.3 and 0.5. All rows are generated.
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
from contextlib import ExitStack, chdir, contextmanager, suppress
from datetime import date, timedelta
from pathlib import Path
from types import SimpleNamespace

import tomli_w
import torch
from safetensors.torch import load_file

import quorate
from quorate.runs import run, run_folder
from quorate.sites.home.site import Site
from quorate.sites.queue.entries import Queue

HERE = Path(__file__).resolve().parent
of_0_3 = SimpleNamespace(**runpy.run_path(str(HERE.with_name("v0_3") / "make_samples.py")))
of_0_5 = SimpleNamespace(**runpy.run_path(str(HERE.with_name("v0_5") / "make_samples.py")))
simulate = of_0_5.simulate
read_parameters = of_0_5.read_parameters

DAYS = 36500  # tests outlive usual certificates
SITES = of_0_3.SITES
CHECKPOINT = 6

TABLE = {"name": "table", "file": "stays.csv", "target": "back", "hidden": 2}
TRAINING = {
    "workers": 3,
    "task": TABLE,
    "optimizer": {"name": "adam", "lr": 0.02},
    "record": {"metrics": 1, "evaluate": 0, "checkpoint": CHECKPOINT},
}
STREAM = {"name": "streaming_sgd", "steps": 16, "batch": 16, "fragments": 2, "overlap": 2}
INTERRUPTED = {
    "streaming_scatter": TRAINING
    | {"program": STREAM | {"lookahead": 1, "scatter": True, "adaptive_rate": True}, "codec": [{"name": "int2"}]},
    "streaming_sparse_sign": TRAINING | {"program": STREAM | {"interval": 2}, "codec": [{"name": "sparse_sign"}]},
}
FINISHED = {
    "table": TRAINING | {"program": {"name": "synchronous_sgd", "steps": 20, "batch": 16}, "record": {"metrics": 20}}
}

RULES = {"tasks": ["table"], "approve": "ask", "secure_aggregation": False, "site_sums": True, "min_sites": 2}
PLAN = {
    "name": "Readmission",
    "file": "stays.csv",
    "person": "patient",
    "rows": {"age": {"min": 25}},
    "outcomes": ["back"],
    "terms": ["age", "sex"],
    "subgroups": ["sex"],
}
STUDY = of_0_3.RECONNECT | {"workers": 2, "program": {"name": "regression"}, "plan": PLAN}
QUEUED = {
    "first": STUDY | {"task": {"name": "table", "file": "stays.csv", "formula": "back ~ age + sex"}},
    "second": STUDY | {"task": {"name": "table", "file": "stays.csv", "formula": "back ~ age"}},
    "validation": of_0_3.RECONNECT
    | {"task": TABLE | {"file": "later.csv", "weights": "../table"}, "program": {"name": "evaluation"}},
}

LOOPS = ("streaming_float32", "streaming_bfloat16", "auto")
FLEETS = {
    "fleet_auto": {"program": "auto", "workers": 2, "steps": 120},
    "fleet_diloco": {"program": "diloco", "workers": 2, "steps": 36, "period": 4, "fragments": 2, "overlap": 0},
}
"""The arguments of `quorate.distributed`, by run folder. Each is stopped after a third of its steps."""


def run_command(line: str) -> None:
    """Run `quorate` until it has ended without an error."""
    with of_0_3.Command(line) as command:
        command.finish()


def write_inputs() -> None:
    """Write recipes, rules and tables, and the certificates of two federations."""
    Path("recipes").mkdir()
    for name in ("own_loop.py", "fleet_loop.py"):
        shutil.copy(HERE / "recipes" / name, "recipes")
    for name, recipe in (INTERRUPTED | FINISHED | QUEUED).items():
        Path("recipes", f"{name}.toml").write_text(tomli_w.dumps(recipe))
    Path("rules.toml").write_text(tomli_w.dumps(RULES))

    generator = random.Random(0)
    tables = {"sites/stays": 300, "north/stays": 120, "south/stays": 120, "north/later": 60, "south/later": 60}
    for prefix, (name, rows) in zip("ABCDE", tables.items(), strict=True):
        lines = ["patient,age,sex,admitted,cost,back"]
        for number in range(rows):
            age = generator.randint(20, 90)
            sex = generator.choice("fm")
            admitted = date(2021, 1, 1) + timedelta(generator.randrange(1095))
            cost = round(generator.lognormvariate(5, 1.5))
            is_back = age + generator.gauss(0, 40) > 55
            lines.append(f"{prefix}{number},{age},{sex},{admitted},US${cost},{'yes' if is_back else 'no'}")
        Path(name).parent.mkdir(exist_ok=True)
        Path(f"{name}.csv").write_text("\n".join(lines) + "\n")

    for folder in ("identities", "net"):
        run_command(f"federation init {folder} --host 127.0.0.1 --days {DAYS}")
    for name in SITES:
        run_command(f"federation invite identities {name} --out {name}.json --days {DAYS}")
    # The members' own certificates do expire, but each new process gets a new one, and finds a free place.
    run_command(f"federation invite net fleet --members 8 --out fleet.json --days {DAYS}")


def record_simulation(name: str, scratch: Path) -> dict[str, list[float]]:
    """Stop a simulation after its first checkpoint, as Ctrl-C does; return the model of an undisturbed one."""

    def interrupt(step: int, metrics: dict) -> None:
        if step > CHECKPOINT:
            raise KeyboardInterrupt

    with suppress(KeyboardInterrupt):
        simulate(name, Path(name), interrupt)
    assert not run_folder.is_over(Path(name))
    undisturbed = simulate(name, scratch / name)
    resumed = run.resume(shutil.copytree(name, scratch / f"{name}-resumed"))
    assert resumed["parameters_sha256"] == undisturbed["parameters_sha256"], name
    return read_parameters(scratch / name)


def parse_result(output: str):
    """Return the result that a loop has printed."""
    return json.loads(re.search(r"^result: (.*)", output, re.M)[1])


def run_loop(action: str, name: str) -> str:
    """Run `own_loop.py` in two processes, and return the output of the first one."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    group = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": "2"}
    words = [sys.executable, "recipes/own_loop.py", action, name]
    with subprocess.Popen(words, env=group | {"RANK": "1"}) as second:
        try:
            first = subprocess.run(words, env=group | {"RANK": "0"}, capture_output=True, text=True, timeout=250)
        finally:
            second.kill()
    assert first.returncode == 0, first.stderr
    return first.stdout + first.stderr


def record_loop(name: str) -> dict:
    """Write a loop's checkpoints, and return what resuming from each of them gives."""
    Path("loops", name).mkdir(parents=True)
    output = run_loop("save", name)
    assert name != "auto" or re.findall(r"step \d+: (\w+)", output) == ["streaming_sgd"], output
    resumed = parse_result(run_loop("resume", name))
    for form in ("checkpoint", "own", "loop"):
        assert resumed[form]["weights"] == parse_result(output), (name, form)
    return resumed


def run_fleet(name: str, last: int | None = None) -> list[dict]:
    """Begin or resume a fleet of `fleet_loop.py` with new processes, and return what the workers print.

    Args:
        name: The run folder, which is a key of `FLEETS`.
        last: The step after which an operator stops the server; None: train to the end.
    """
    serve = f"federation serve --out {name} --identity net --address 127.0.0.1:0 --control 127.0.0.1:0"
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        server = stack.enter_context(of_0_3.Command(serve))
        address = server.find(r"listens for clients at (\S+)\n")
        secret = Path("fleet.json")
        secret.write_text(json.dumps(json.loads(secret.read_text()) | {"addresses": [address]}) + "\n")
        logs = [scratch / f"worker-{number}" for number in range(FLEETS[name]["workers"])]
        workers = []
        for number, log in enumerate(logs):
            words = ["recipes/fleet_loop.py", number, json.dumps(FLEETS[name]), scratch]
            if last is not None:
                words.append(last)
            workers.append(stack.enter_context(of_0_5.start_python(log, *words)))
        of_0_5.wait_until(lambda: len(list(scratch.glob("*.joined"))) == len(workers), workers)
        (scratch / "begin").touch()

        if last is not None:
            of_0_5.wait_until(lambda: len(list(scratch.glob("*.paused"))) == len(workers), workers)
            run_command(f"federation stop {name}")
            server.finish()
            return []
        of_0_5.wait_until(lambda: all(each.poll() == 0 for each in workers), workers)
        server.wait_until(lambda: run_folder.read(Path(name))["status"] == "finished")
        return [parse_result(log.read_text()) for log in logs]


def read_tensors(path: str) -> dict[str, list[float]]:
    """Return the flattened tensors of a file, by name."""
    return {name: each.flatten().tolist() for name, each in load_file(path).items()}


def record_fleet(name: str, scratch: Path) -> dict:
    """Return an earlier model of a stopped fleet, and the first and last state of the workers that finish a copy."""
    with chdir(shutil.copytree(".", scratch / name)):
        step = sorted(int(each.stem) for each in Path(name, "federation/earlier").glob("*.json"))[1]
        run_command(f"export {name} --step {step} --out earlier.safetensors")
        first, second = run_fleet(name)
        assert first == second
        return first | {"earlier": {"step": step, "model": read_tensors("earlier.safetensors")}}


@contextmanager
def serve_queue():
    """Start the queue's server and both sites, and yield the server."""
    with of_0_3.Command(f"federation serve queue {of_0_3.SERVE}") as server:
        of_0_3.redirect_sites(server)
        with of_0_3.attend("north"), of_0_3.attend("south"):
            yield server


def count_asking_sites(name: str) -> int:
    """Return at how many sites a training waits for the operator."""
    found = [each for site in SITES for each in Site(Path(f"{site}-home")).trainings() if each.name == name]
    assert all(each.state != "refused" for each in found), "a site has refused"
    return sum(each.state == "asked" for each in found)


def finish_training(server, name: str) -> None:
    """Wait until a training has ended; no site may ask its operator meanwhile."""
    server.wait_until(lambda: count_asking_sites(name) or of_0_3.has_ended(name))
    assert not count_asking_sites(name), f"`{name}` waits for an approval"


def begin_queue() -> None:
    """Finish the first study of a plan and the validation of a model, which both operators approve."""
    Path("queue").mkdir()
    with serve_queue() as server:
        for name in ("first", "validation"):
            Queue(Path("queue")).submit(Path("recipes", f"{name}.toml"))
            server.wait_until(lambda name=name: count_asking_sites(name) == len(SITES))
            for site in SITES:
                run_command(f"federation approve {site}-home {name} --by Ada")
            finish_training(server, name)


def continue_queue() -> dict[str, list[float]]:
    """Run the plan's second study, for which nobody may be asked; return its estimates and standard errors."""
    Queue(Path("queue")).submit(Path("recipes/second.toml"))
    with serve_queue() as server:
        finish_training(server, "second")
    coefficients = run_folder.recorded_result(Path("queue/runs/second"))["regression"]["coefficients"]
    return {each["term"]: [each["estimate"], each["std_error"]] for each in coefficients}


def make(scratch: Path) -> None:
    """Write all samples, and `expected.json` with the release's own results."""
    torch.set_num_threads(1)
    os.environ["XDG_STATE_HOME"] = str(scratch)  # sites keep a second copy of their accounts there
    write_inputs()
    simulate("table", Path("table"))
    shutil.rmtree("table/checkpoints", ignore_errors=True)
    run_command(f"predict table north/later.csv --out {scratch}/predicted.csv")
    begin_queue()
    expected = {
        "quorate": quorate.__version__,
        "torch": str(torch.__version__),
        "predicted": of_0_3.read_csv(scratch / "predicted.csv"),
        "parameters": {name: record_simulation(name, scratch) for name in INTERRUPTED},
        "loops": {name: record_loop(name) for name in LOOPS},
    }
    for name, settings in FLEETS.items():
        run_fleet(name, settings["steps"] // 3)

    for folder in list(Path().rglob("tensorboard")):
        shutil.rmtree(folder)  # its files are named for the machine
    for path in list(Path().rglob("trace.json")):
        path.unlink()
    of_0_3.shrink()
    of_0_3.remove_machine_paths()
    expected["fleets"] = {name: record_fleet(name, scratch) for name in FLEETS}
    with chdir(shutil.copytree(".", scratch / "queue")):
        expected["second_study"] = continue_queue()
    Path("expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        make(Path(folder))
