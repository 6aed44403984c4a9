"""Make the samples of this folder with the code of the release whose files they are to be.

    cd EMPTY_FOLDER && PYTHONPATH=CHECKOUT_OF_THE_RELEASE python THIS_FOLDER/make_samples.py

It is written as a user's script for version 0.8; tests call parts of it with today's code. It takes the means to start
commands from the scripts of earlier releases. All rows are generated.
"""

import json
import os
import random
import runpy
import shutil
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, chdir
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import tomli_w
import torch

import quorate
from quorate.core.release_rules import ReleaseRules
from quorate.runs import run, run_folder
from quorate.runs.recipe.recipe import load
from quorate.sites.queue.entries import Queue

HERE = Path(__file__).resolve().parent
of_0_7 = SimpleNamespace(**runpy.run_path(str(HERE.with_name("v0_7") / "make_samples.py")))
of_0_6 = of_0_7.of_0_6
of_0_5 = of_0_7.of_0_5
of_0_3 = of_0_7.of_0_3
parse_result = of_0_7.parse_result
read_parameters = of_0_7.read_parameters
read_tensors = of_0_7.read_tensors
run_command = of_0_7.run_command

DAYS = of_0_7.DAYS
SITES = of_0_7.SITES
PARTIES = 3

TABLE = of_0_6.TABLE | {"predictors": ["age", "sex", "dose"]}
CLOCK = {"name": "auto", "steps": 120, "batch": 4, "split_work": True, "max_gain": 2}
SIMULATED = {
    "auto_clock": of_0_6.TRAINING | {"task": TABLE, "program": CLOCK, "cluster": of_0_7.SLOW_LINK},
    "earlier_reading": of_0_6.FINISHED["table"] | {"task": TABLE},
}

RULES = of_0_7.RULES | {"approve": "rules"}
QUEUED = {
    "survival": of_0_3.RECONNECT
    | {
        "workers": 2,
        "task": {"name": "table", "file": "stays.csv", "formula": "Surv(days, back) ~ age"},
        "program": {"name": "regression", "family": "cox"},
        "study": {"times": [100, 101, 300]},  # the counts don't determine the curve at all of these
    }
}

MASKED = {"secure_aggregation": True, "run": "masked"}
PAUSED_EPOCH = 3
CAPPED = {"program": "auto", "workers": 2, "steps": 300, "max_gain": 1.5, "run": "capped", "federation": "fleet.json"}


def write_inputs() -> None:
    """Write recipes, rules and tables, and the certificates of two federations."""
    shutil.copytree(HERE / "recipes", "recipes", ignore=shutil.ignore_patterns("*.toml", "fleet_loop.py"))
    shutil.copy(HERE.with_name("v0_7") / "recipes/fleet_loop.py", "recipes")
    for name, recipe in (SIMULATED | QUEUED).items():
        Path("recipes", f"{name}.toml").write_text(tomli_w.dumps(recipe))
    Path("rules.toml").write_text(tomli_w.dumps(RULES))

    generator = random.Random(0)
    for name, rows in {"sites": 200, "north": 120, "south": 120}.items():
        lines = ["age,sex,dose,days,back"]
        for _ in range(rows):
            age = generator.randint(25, 90)
            sex = generator.choice("fm")
            dose = generator.choice(["2_IU", "4_IU", "8_IU"])  # numbers up to 0.7, and categories since
            is_back = age + generator.gauss(0, 40) > 55
            lines.append(f"{age},{sex},{dose},{generator.randint(1, 400)},{'yes' if is_back else 'no'}")
        Path(name).mkdir()
        Path(name, "stays.csv").write_text("\n".join(lines) + "\n")
    Path("new.csv").write_text("age,sex,dose\n30,f,2_IU\n55,m,4_IU\n80,f,8_IU\n")

    for folder in ("identities", "net"):
        run_command(f"federation init {folder} --host 127.0.0.1 --days {DAYS}")
    for name in SITES:
        run_command(f"federation invite identities {name} --out {name}.json --days {DAYS}")
    for number in range(PARTIES):
        run_command(f"federation invite net w{number} --out w{number}.json --days {DAYS}")
    run_command(f"federation invite net fleet --members 8 --out fleet.json --days {DAYS}")


def record_readings(scratch: Path) -> dict:
    """Train with the reading of 0.7, as a site does if its server has 0.7; return its predictions."""
    recipe = replace(load(Path("recipes/earlier_reading.toml")), run_rules=ReleaseRules(before_0_8=True))
    run.simulate(recipe, recipe.workers, Path("earlier_reading"), Path("sites"))
    shutil.rmtree("earlier_reading/checkpoints", ignore_errors=True)
    run_command(f"predict earlier_reading new.csv --out {scratch}/predicted.csv")
    return {"predicted": of_0_3.read_csv(scratch / "predicted.csv")}


def run_group(script: str, action: str, nodes: int = 2, processes: int = 1) -> dict:
    """Run a script on nodes that each have some processes, and return the result of rank 0."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    size = nodes * processes
    group = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": str(size)}
    environments = [group | {"RANK": str(rank), "GROUP_RANK": str(rank // processes)} for rank in range(size)]
    words = [sys.executable, f"recipes/{script}.py", action]
    with ExitStack() as stack:
        for environment in environments[1:]:
            other = stack.enter_context(subprocess.Popen(words, env=environment))
            stack.callback(other.kill)
        first = subprocess.run(words, env=environments[0], capture_output=True, text=True, timeout=250)
    assert first.returncode == 0, first.stderr
    return parse_result(first.stdout)


def record_groups() -> dict:
    """Write the checkpoints of two loops with a clock, and return the states of the runs that save them."""
    Path("loops").mkdir()
    shards = run_group("shard_loop", "save", processes=2)
    assert shards["first"]["clock"] > shards["first"]["updates"], "no step was skipped"
    cursor = run_group("cursor_loop", "save")
    assert torch.load("loops/cursor.pt")["optimizer"]["param_groups"][0]["quorate_clock"]["cursor"]
    # A sharded checkpoint lacks the program's state, so a resumed run raises its rate anew, and ends elsewhere.
    shards["last"] = run_group("shard_loop", "resume", processes=2)["last"]
    return {"shards": shards, "cursor": cursor}


def serve_loops(stack: ExitStack, name: str, invitations: list[str]):
    """Start the server of a run folder, write its address into invitations, and return its command."""
    line = f"federation serve --out {name} --identity net --address 127.0.0.1:0 --control 127.0.0.1:0"
    server = stack.enter_context(of_0_3.Command(line))
    address = server.find(r"listens for clients at (\S+)\n")
    for path in map(Path, invitations):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"addresses": [address]}) + "\n")
    return server


def run_parties(pause_in: int | None = None) -> None:
    """Begin or resume the run `masked` of `party_loop.py` with new processes.

    Args:
        pause_in: The epoch in which an operator stops the server; None: train to the end.
    """
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        server = serve_loops(stack, "masked", [f"w{number}.json" for number in range(PARTIES)])
        parties = []
        for number in range(PARTIES):
            words = ["recipes/party_loop.py", json.dumps(MASKED | {"pause_in": pause_in}), number]
            parties.append(stack.enter_context(of_0_5.start_python(scratch / f"party-{number}", *words)))
        if pause_in is None:
            of_0_5.wait_until(lambda: all(each.poll() == 0 for each in parties), parties)
            server.wait_until(lambda: run_folder.read(Path("masked"))["status"] == "finished")
            return
        of_0_5.wait_until(lambda: len(list(Path().glob("*.paused"))) == PARTIES, parties)
        run_command("federation stop masked")
        server.finish()
    for path in Path().glob("*.paused"):
        path.unlink()


def run_capped_fleet(last: int | None = None) -> list[dict]:
    """Begin or resume the run `capped` of `fleet_loop.py` with new processes, and return what the workers print.

    Args:
        last: The step after which an operator stops the server; None: train to the end.
    """
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        server = serve_loops(stack, "capped", ["fleet.json"])
        logs = [scratch / f"worker-{number}" for number in range(CAPPED["workers"])]
        workers = []
        for number, log in enumerate(logs):
            words = ["recipes/fleet_loop.py", "clock", number, json.dumps(CAPPED), scratch]
            if last is not None:
                words.append(last)
            workers.append(stack.enter_context(of_0_5.start_python(log, *words)))
        of_0_5.wait_until(lambda: len(list(scratch.glob("*.joined"))) == len(workers), workers)
        (scratch / "begin").touch()

        if last is not None:
            of_0_5.wait_until(lambda: len(list(scratch.glob("*.paused"))) == len(workers), workers)
            run_command("federation stop capped")
            server.finish()
            return []
        of_0_5.wait_until(lambda: all(each.poll() == 0 for each in workers), workers)
        server.wait_until(lambda: run_folder.read(Path("capped"))["status"] == "finished")
        return [parse_result(log.read_text()) for log in logs]


def record_federations(scratch: Path) -> dict:
    """Return the stopped runs' last models, and the states of the workers that finish a copy of `capped`."""
    with chdir(shutil.copytree(".", scratch / "federations")):
        run_command("export masked --out masked.safetensors")
        masked = read_tensors("masked.safetensors")
        return {"masked": masked, "capped": run_capped_fleet()[0]}


def begin_queue() -> None:
    """Finish a study that the sites' rules accept, so that they withhold its metrics."""
    Path("queue").mkdir()
    with of_0_6.serve_queue() as server:
        Queue(Path("queue")).submit(Path("recipes/survival.toml"))
        of_0_6.finish_training(server, "survival")
    for site in SITES:
        (training,) = Path(f"{site}-home/trainings").glob("*.json")
        assert json.loads(training.read_text())["withheld_results"]
    assert json.loads(Path("queue/runs/survival/study.json").read_text())["survival"][0]["omission"]


def repeat_study() -> dict:
    """Approve the withheld results at both sites, repeat the study, and return its `study.json`."""
    for site in SITES:
        run_command(f"federation approve {site}-home survival --by Ada")
    name = Queue(Path("queue")).repeat("survival").name
    with of_0_6.serve_queue() as server:
        of_0_6.finish_training(server, name)
    return json.loads(Path("queue/runs", name, "study.json").read_text())


def make(scratch: Path) -> None:
    """Write all samples, and `expected.json` with the release's own results."""
    torch.set_num_threads(1)
    os.environ["XDG_STATE_HOME"] = str(scratch)  # sites keep a second copy of their accounts there
    write_inputs()
    expected = {"quorate": quorate.__version__, "torch": str(torch.__version__)}
    expected["auto_clock"] = of_0_6.record_simulation("auto_clock", scratch)
    expected |= record_readings(scratch)
    expected |= record_groups()
    begin_queue()
    run_parties(PAUSED_EPOCH)
    run_capped_fleet(CAPPED["steps"] // 2 + 1)

    for folder in list(Path().rglob("tensorboard")):
        shutil.rmtree(folder)  # its files are named for the machine
    for path in list(Path().rglob("trace.json")):
        path.unlink()
    of_0_3.shrink()
    of_0_3.remove_machine_paths()
    expected |= record_federations(scratch)
    with chdir(shutil.copytree(".", scratch / "queue")):
        expected["repeated_study"] = repeat_study()["validations"][0]["pooled"]["measures"]
    Path("expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        make(Path(folder))
