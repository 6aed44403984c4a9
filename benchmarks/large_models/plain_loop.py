"""Memory and CPU time of a one-worker recipe, compared with a plain PyTorch loop.

`quorate run` and the script `plain_script.py` fine-tune distilgpt2 and SmolLM2-135M-Instruct, as a whole and with LoRA
of rank 8: 12 steps of AdamW on the same batches of 4 sequences of 64 tokens, in float32 on one thread. Both tokenize
the text, evaluate on 16 sequences, and save the model; they must reach the same test loss. The recipe has all defaults,
so it also runs its self-check and its diagnosis, and writes a checkpoint and a report. Each contender is a new process.

Takes about 10 minutes; `--quick` trains pythia-14m for 4 steps, without the experiments that the diagnosis runs on
so cheap a training.

Reading: One worker fine-tunes a language model for 12 steps, once with a recipe and once with a plain PyTorch loop.
Each cell divides the recipe's value by the loop's, so the recipe costs more above 1.

The time of the process includes the recipe's self-check, diagnosis and report, which weigh much in so short a run. The
time of a step includes its share of a checkpoint every 100 steps.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.support.figures import data_folder, figure, skip
from benchmarks.support.figures import run as run_benchmark
from quorate.core.settings import RecordSettings
from quorate.runs.recipe.recipe import load
from quorate.training.training import Training

MODELS = ["distilbert/distilgpt2", "HuggingFaceTB/SmolLM2-135M-Instruct"]
LR, TRAIN_SEQUENCES, TEST_SEQUENCES = 1e-4, 256, 16
RECIPE = """
workers = 1
[task]
name = "language_model"
file = "train.txt"
test_file = "test.txt"
length = {length}
model = "{model}"
{lora}
[program]
name = "synchronous_sgd"
steps = {steps}
batch = {batch}
[optimizer]
name = "adamw"
lr = {lr}
"""
# The command `quorate`, which also prints the CPU time after each step.
TIMED_COMMAND = """
import atexit, json, time
from quorate.cli.commands import main
from quorate.runs.recorder import RunRecorder
times, commit = [], RunRecorder.commit
RunRecorder.commit = lambda *args: (commit(*args), times.append(time.process_time()))[0]
atexit.register(lambda: print(json.dumps({"times": times})))
main()
"""


class Usage(NamedTuple):
    """What a contender has needed, in megabytes and CPU seconds, and the test loss that it has reached."""

    memory: float
    process: float
    step: float
    loss: float


def write_inputs(folder: Path, text: str, model: str, lora: bool, options: argparse.Namespace) -> None:
    """Write the texts, the recipe, and the plan that lets the plain script train on the recipe's batches."""
    from transformers import AutoTokenizer

    tokenizer, length = AutoTokenizer.from_pretrained(model), options.length
    tokens = tokenizer(text, add_special_tokens=False, verbose=False).input_ids
    (folder / "train.txt").write_text(tokenizer.decode(tokens[: TRAIN_SEQUENCES * length]))
    (folder / "test.txt").write_text(tokenizer.decode(tokens[-TEST_SEQUENCES * length :]))
    settings = {"model": model, "length": length, "steps": options.steps, "batch": options.batch, "lr": LR}
    (folder / "recipe.toml").write_text(RECIPE.format(**settings, lora="lora = {r = 8}" if lora else ""))
    training = load(folder / "recipe.toml").training(1, folder)
    assert isinstance(training, Training)
    plan = settings | {
        "batches": [training.batch(0, step, options.batch).indices.tolist() for step in range(options.steps)],
        "seed": training.rand.fold("model").seed,
        "lora": lora,
        "train": "train.txt",
        "test": "test.txt",
        "out": "out",
    }
    (folder / "plan.json").write_text(json.dumps(plan))


def measure(folder: Path, is_recipe: bool, quick: bool) -> Usage:
    """Run a contender in a new process."""
    arguments = [str(Path(__file__).with_name("plain_script.py")), "plan.json"]
    if is_recipe:
        arguments = ["-c", TIMED_COMMAND, "run", "recipe.toml", "--data", ".", "--out", "out"]
    # A child of this process would inherit its peak of memory, so a small process starts the contender.
    launcher = (
        "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True);"
        " used = resource.getrusage(resource.RUSAGE_CHILDREN); print(used.ru_maxrss, used.ru_utime + used.ru_stime)"
    )
    environment = {**os.environ, "QUORATE_EXPERIMENTS": "0" if quick else "1"}
    environment |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}  # the model is in the cache by now
    command = [sys.executable, "-c", launcher, sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"a contender has failed:\n{done.stderr[-2000:]}")
    *_, printed, used = done.stdout.splitlines()
    result: dict[str, Any] = json.loads(printed)
    steps = [after - before for before, after in pairwise(result["times"])][1:]
    step = statistics.median(steps[:-1])
    if is_recipe:
        result |= json.loads((folder / "out" / "run.json").read_text())["result"]
        step += max(0.0, steps[-1] - step) / RecordSettings().checkpoint
    shutil.rmtree(folder / "out")
    kilobytes, seconds = map(float, used.split())
    return Usage(kilobytes * 1.024e-3, seconds, step, result["loss"])


def compare(text: str, model: str, lora: bool, options: argparse.Namespace) -> None:
    """Run both contenders in turn, and record the ratios of their medians."""
    runs = {False: list[Usage](), True: list[Usage]()}
    with tempfile.TemporaryDirectory() as folder:
        write_inputs(Path(folder), text, model, lora, options)
        for _ in range(options.repeats):
            for is_recipe, usages in runs.items():
                usages.append(measure(Path(folder), is_recipe, options.quick))
    plain, recipe = (Usage(*map(statistics.median, zip(*usages, strict=True))) for usages in runs.values())
    if not math.isclose(plain.loss, recipe.loss, rel_tol=1e-4):
        raise SystemExit(f"{model}: the recipe reaches a test loss of {recipe.loss}, the plain loop {plain.loss}")
    row = f"{model.partition('/')[2]}, {'LoRA' if lora else 'whole model'}"
    for name, column, target in (
        ("memory", "peak memory", 1.05 if lora else 1.15),
        ("process", "CPU time of the process", 1.1),
        ("step", "CPU time of a step", 1.02),
    ):
        ours, theirs = getattr(recipe, name), getattr(plain, name)
        place: dict[str, Any] = {"table": "Quorate / plain loop", "row": row, "column": column}
        figure(f"{row}: {column}", ours / theirs, target, at_least=False, recipe=ours, plain=theirs, **place)


def main() -> None:
    """Compare the contenders on each model."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--models", nargs="+", default=MODELS)
    parser.add_argument("--trained", nargs="+", choices=["whole", "lora"], default=["whole", "lora"])
    for name, default in (("steps", 12), ("batch", 4), ("length", 64), ("repeats", 1)):
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    if options.quick:
        options.models, options.trained, options.steps, options.length = ["EleutherAI/pythia-14m"], ["whole"], 4, 32
    data = data_folder()
    if data is None or not (path := data / "shakespeare" / "tiny_shakespeare.txt").exists():
        skip("shakespeare/tiny_shakespeare.txt is not in the folder of data sets")
        return
    for model in options.models:
        for trained in options.trained:
            compare(path.read_text()[:300_000], model, trained == "lora", options)


if __name__ == "__main__":
    run_benchmark(main)
