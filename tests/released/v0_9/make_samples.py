"""Make the samples of this folder with the code of the release whose files they are to be.

    cd EMPTY_FOLDER && ATEN_CPU_CAPABILITY=avx2 PYTHONPATH=CHECKOUT_OF_THE_RELEASE python THIS_FOLDER/make_samples.py

It uses only commands and names that the manual of 0.9 teaches; tests call parts of it with today's code. All rows are
generated.
"""

import json
import os
import random
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import torch

import quorate

HERE = Path(__file__).resolve().parent
DAYS = 36500  # tests outlive usual certificates
PARTIES = ("north", "east", "west")
CHECKPOINT = 6
WARDS = ("Zoë", "Müller €", "A1")

TABLES = {
    "semicolons": {"separator": ";", "decimal": ","},
    "cp1252": {"encoding": "cp1252"},
    "utf_16": {"separator": "\t", "encoding": "utf-16"},
    "title_rows": {"above": "Stays of the year\r\n\r\n", "below": "Source: generated\r\n"},
    "full_width": {"wards": ("A1", "\uff21\uff11", "B2")},  # 0.9 has two categories for the two forms of A1
}
TRAINING = {
    "program": {"name": "synchronous_sgd", "steps": 16, "batch": 8},
    "optimizer": {"name": "adam", "lr": 0.05},
    "record": {"metrics": 1, "evaluate": 1, "checkpoint": CHECKPOINT},
}
SERVERS = {"name": "parameter_server", "servers": 2, "colocated": False, "replicas": 1, "steps": 16, "batch": 8}
CRASH = {"seconds_per_sample": "1 ms", "event": [{"at": "0.02 s", "kind": "crash", "ranks": [2]}]}


def run_python(line: str) -> str:
    """Run Python to its end, and return its output."""
    done = subprocess.run([sys.executable, *line.split()], capture_output=True, text=True, timeout=250)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def write_table(name: str, separator=",", decimal=".", encoding="utf-8", above="", below="", wards=WARDS) -> None:
    """Write the same numbers in one of the forms of a text file."""
    generator = random.Random(0)
    rows = [["age", "dose", "ward", "back"]]
    for _ in range(60):
        age = generator.randint(25, 90)
        dose = f"{generator.uniform(0, 9):.2f}".replace(".", decimal)
        ward = generator.randrange(len(wards))
        is_back = age + 30 * (ward == 1) + generator.gauss(0, 10) > 65
        rows.append([str(age), dose, wards[ward], "yes" if is_back else "no"])
    text = above + "".join(separator.join(row) + "\r\n" for row in rows) + below
    Path("tables", f"{name}.csv").write_bytes(text.encode(encoding))


def list_weights(run: quorate.Run) -> dict[str, list[float]]:
    return {name: each.flatten().tolist() for name, each in run.parameters.items()}


def record_run(name: str, table: str, workers: int, **tables) -> dict:
    """Write a finished run, and one that was stopped after a checkpoint; return the results of the first."""

    def interrupt(step: int, metrics: dict) -> None:
        if step > CHECKPOINT:
            raise KeyboardInterrupt

    task = {"name": "table", "file": f"{table}.csv", "target": "back", "hidden": 3}
    recipe = TRAINING | {"task": task} | tables
    finished = quorate.simulate(recipe, workers, data="tables", out=f"finished/{name}")
    shutil.rmtree(finished.folder / "checkpoints", ignore_errors=True)
    with suppress(KeyboardInterrupt):
        quorate.simulate(recipe, workers, data="tables", out=f"stopped/{name}", on_evaluation=interrupt)
    assert quorate.load(f"stopped/{name}").status == "stopped"
    file = f"tables/{table}.csv"
    return {"weights": list_weights(finished), "file": file, "predicted": finished.predict(file)}


def run_divided(action: str) -> dict:
    """Run `divided_loop.py` on two processes, and return its result."""
    output = run_python(f"-m torch.distributed.run --standalone --nproc-per-node 2 recipes/divided_loop.py {action}")
    return json.loads(re.search(r"result: (.*)", output)[1])


def run_parties(action: str) -> None:
    """Begin or resume the run `private`. With the action `pause`, stop the server and kill the parties halfway."""
    with ExitStack() as stack:
        log = Path(stack.enter_context(tempfile.TemporaryDirectory()), "log")
        output = stack.enter_context(log.open("a"))
        processes = []

        def start(line: str) -> subprocess.Popen:
            process = subprocess.Popen([sys.executable, *line.split()], stdout=output, stderr=output)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
            return process

        def wait_until(condition):
            end = time.monotonic() + 250
            while not (found := condition()):
                assert not any(each.poll() for each in processes), log.read_text()
                assert time.monotonic() < end, log.read_text()
                time.sleep(0.02)
            return found

        server = start(
            "-m quorate federation serve --out private --identity net --address 127.0.0.1:0 --control 127.0.0.1:0"
        )
        address = wait_until(lambda: re.search(r"listens for clients at (\S+)\n", log.read_text()))[1]
        for name in PARTIES:
            path = Path(f"{name}.json")
            path.write_text(json.dumps(json.loads(path.read_text()) | {"addresses": [address]}) + "\n")
        parties = [start(f"recipes/private_loop.py {name} {action}") for name in PARTIES]
        if action != "pause":
            wait_until(lambda: all(each.poll() == 0 for each in parties))
            wait_until(lambda: quorate.load("private").status == "finished")
            return
        wait_until(lambda: len(list(Path().glob("*.paused"))) == len(PARTIES))
        run_python("-m quorate federation stop private")
        server.wait(250)
    for path in Path().glob("*.paused"):
        path.unlink()


def record_parties() -> dict:
    """Write a stopped run of private parties, and return what its prepared columns make of some rows."""
    run_python(f"-m quorate federation init net --host 127.0.0.1 --days {DAYS}")
    for name in PARTIES:
        run_python(f"-m quorate federation invite net {name} --out {name}.json --days {DAYS}")
    run_parties("pause")
    rows = {"age": [30, None, 120], "ward": ["b", "a", None]}
    return {"rows": rows, "inputs": quorate.PreparedColumns.load("private/columns.json").transform(rows).tolist()}


def record_proof(scratch: Path) -> None:
    """Write the proof of a run with dedicated servers."""
    run_python(f"-m quorate proof key {scratch}/worker.key")
    options = f"--key {scratch}/worker.key --nonce c0ffee --every 2 --out {scratch}/proved"
    run_python(f"-m quorate proof record recipes/dedicated.toml {options}")
    shutil.copytree(scratch / "proved/proof", "proof")


def tidy() -> None:
    """Delete large files and what names this machine, and merge SQLite's write-ahead logs into their databases."""
    for path in [*Path().rglob("tensorboard"), *Path().rglob("__pycache__")]:
        shutil.rmtree(path)
    for path in [*Path().rglob("report.html"), *Path().rglob("trace.json")]:
        path.unlink()
    for path in Path().rglob("*.sqlite"):
        with closing(sqlite3.connect(path)) as database:
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    here = str(Path.cwd()).encode()
    for path in filter(Path.is_file, Path().rglob("*")):
        if here in (content := path.read_bytes()):
            assert path.suffix in (".json", ".jsonl", ".html"), path
            path.write_bytes(content.replace(here, b"."))


def make(scratch: Path) -> None:
    """Write all samples, and `expected.json` with the release's own results."""
    os.environ["XDG_STATE_HOME"] = str(scratch)
    shutil.copytree(HERE / "recipes", "recipes")
    Path("tables").mkdir()
    runs = {}
    for name, form in TABLES.items():
        write_table(name, **form)
        runs[name] = record_run(name, name, 2)
    runs["replicated"] = record_run("replicated", "cp1252", 4, program=SERVERS, cluster=CRASH)
    expected = {"quorate": quorate.__version__, "torch": str(torch.__version__), "runs": runs}
    expected["divided"] = run_divided("save")
    expected["columns"] = record_parties()
    record_proof(scratch)
    tidy()
    Path("expected.json").write_text(json.dumps(expected) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        make(Path(folder))
