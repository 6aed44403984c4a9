"""CPU time and accuracy of the task `text`, compared with transformers' `Trainer` and its padding collator.

`quorate run` and the script `trainer_script.py` fine-tune all-MiniLM-L6-v2 on the customer queries of the first 12
classes of BANKING77 (Casanueva et al., 2020): one epoch of AdamW at a constant rate with clipped gradients, in batches
of 32 on one thread. Each tokenizes, shuffles in its own way, evaluates, and saves a checkpoint. The recipe has all
defaults, so it also runs its self-check and its diagnosis, and writes a report. The
contenders are new processes that take turns.

The folder of data sets needs `banking/train.csv` and `banking/test.csv`, from `banking_data` of
github.com/PolyAI-LDN/task-specific-datasets. Takes about 3 minutes; `--quick` takes 2 classes.

Reading: Both fine-tune all-MiniLM-L6-v2 for one epoch on 12 classes of BANKING77. The figures are medians over seeds.
In the last column, a value below 1 means that Quorate needs less time.

Quorate fine-tunes without dropout, which saves time. For a fair comparison, `Trainer` runs both with and without it.
"""

from __future__ import annotations

import argparse
import csv
import json
import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.support.figures import data_folder, figure, run, skip

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
RECIPE = """
workers = 1
seed = {seed}
task = {{name = "text", file = "train.csv", test_file = "test.csv", target = "category", model = "{model}"}}
program = {{name = "synchronous_sgd", epochs = {epochs}, batch = {batch}}}
optimizer = {{name = "adamw", lr = {lr}, weight_decay = 0.0, clip_norm = 1.0}}
"""
QUORATE = "Quorate"
HAS_DROPOUT = {"Trainer": True, "Trainer without dropout": False}
TABLE = "Fine-tuning a text classifier"


class Usage(NamedTuple):
    """A contender's CPU time and test accuracy."""

    seconds: float
    accuracy: float


def write_tables(source: Path, folder: Path, count: int) -> list[str]:
    """Copy the rows of the first `count` classes, and return these classes."""
    classes = list[str]()
    for name in ("train.csv", "test.csv"):
        with (source / name).open(encoding="utf-8", newline="") as file:
            header, *rows = csv.reader(file)
        classes = classes or list(dict.fromkeys(label for _, label in rows))[:count]
        with (folder / name).open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([header, *(row for row in rows if row[1] in classes)])
    return classes


def measure(folder: Path, contender: str, plan: dict[str, Any]) -> Usage:
    """Run a contender in a new process."""
    if contender == QUORATE:
        (folder / "recipe.toml").write_text(RECIPE.format(**plan))
        arguments = ["-m", "quorate", "run", "recipe.toml", "--data", ".", "--out", "out"]
    else:
        script = Path(__file__).with_name("trainer_script.py")
        arguments = [str(script), json.dumps(plan | {"dropout": HAS_DROPOUT[contender]})]
    environment = os.environ | {"QUORATE_EXPERIMENTS": "1", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run([sys.executable, *arguments], cwd=folder, env=environment, capture_output=True, text=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode:
        raise SystemExit(f"{contender} has failed:\n{done.stderr[-2000:]}")
    if contender == QUORATE:
        result = json.loads((folder / "out" / "run.json").read_text())["result"]
    else:
        result = json.loads(done.stdout.splitlines()[-1])
    shutil.rmtree(folder / "out")
    return Usage(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, result["accuracy"])


def record(runs: dict[str, list[Usage]]) -> None:
    """Record each contender's medians, and Quorate's time relative to the others'."""
    ours = statistics.median(each.seconds for each in runs[QUORATE])
    for name, usages in runs.items():
        place: dict[str, Any] = {"table": TABLE, "row": name}
        seconds = statistics.median(each.seconds for each in usages)
        accuracy = statistics.median(each.accuracy for each in usages)
        figure(f"{name}: accuracy", 100 * accuracy, unit="%", column="accuracy", **place)
        figure(f"{name}: CPU time", seconds, unit="s", column="CPU time of the process", **place)
        if name != QUORATE:
            figure(f"Quorate / {name}", ours / seconds, 1.2, at_least=False, column="Quorate's time / this", **place)


def main() -> None:
    """Let the contenders take turns."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    for name, default in (("classes", 12), ("epochs", 1), ("batch", 32), ("repeats", 2)):
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    if options.quick:
        options.classes = 2
        options.repeats = 1
    data = data_folder()
    if data is None or not (data / "banking" / "train.csv").exists():
        skip("banking/train.csv is not in the folder of data sets")
        return
    from transformers import AutoModel, AutoTokenizer

    AutoTokenizer.from_pretrained(MODEL)  # so that no contender downloads
    AutoModel.from_pretrained(MODEL)
    runs = {name: list[Usage]() for name in (QUORATE, *HAS_DROPOUT)}
    with tempfile.TemporaryDirectory() as folder:
        classes = write_tables(data / "banking", Path(folder), options.classes)
        plan = {"model": MODEL, "classes": classes, "epochs": options.epochs, "batch": options.batch, "lr": 2e-4}
        for seed in range(options.repeats):
            for name, usages in runs.items():
                usages.append(measure(Path(folder), name, plan | {"seed": seed}))
    record(runs)


if __name__ == "__main__":
    run(main)
