"""Peak memory of a LoRA federation with a model of 1.24 billion parameters.

A Llama with the sizes of Llama 3.2 1B (1.24 billion parameters, random, in bfloat16) is trained with LoRA in a real
federation: a server and two clients, each a process of the command `quorate federation`, over TLS on this machine.
There are two rounds of one step, on two sequences of 32 tokens.

Takes 2.5 GB of disk, and about three minutes; `--quick` takes a model of 5 million parameters.

Reading: A server and two clients fine-tune the model; its frozen weights have the column's format. Each figure is the
peak resident memory of one process, including PyTorch, `transformers` and the memory-mapped checkpoint.
"""

from __future__ import annotations

import argparse
import json
import socket
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory

import tomli_w

from benchmarks.support.figures import figure, run
from benchmarks.support.random_llama import TEXT, wait_for_peak, write_llama
from quorate.network.identity import provisioning

BILLION = {"vocab_size": 128_256, "hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 16}
QUICK = {"vocab_size": 4096, "hidden_size": 256, "intermediate_size": 1024, "num_hidden_layers": 4}
COMMON = {"num_attention_heads": 32, "num_key_value_heads": 8, "tie_word_embeddings": True}
TARGET = 5.0  # GB of a client


def write_recipe(folder: Path, quantize: str) -> Path:
    """Write the texts and the recipe, and return its path."""
    (folder / "train.txt").write_text(TEXT[:32] * 4)
    (folder / "test.txt").write_text(TEXT[:32])
    task = {"name": "language_model", "file": "train.txt", "test_file": "test.txt", "length": 32}
    recipe = {
        "workers": 2,
        "task": task | {"model": str(folder / "model"), "lora": {"r": 8}, "quantize": quantize},
        "program": {"name": "federated", "rounds": 2, "cohort": 2, "batch": 2},
        "optimizer": {"name": "adam", "lr": 0.001},
        "diagnosis": {"trials": 0},
    }
    (folder / "recipe.toml").write_text(tomli_w.dumps(recipe))
    return folder / "recipe.toml"


def federate(folder: Path, recipe: Path) -> dict[str, int]:
    """Run the federation, and return the peak memory of each process in bytes."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    provisioning.init(folder / "identity", hosts=[f"127.0.0.1:{port}"], port=port)
    commands = {"server": ["serve", recipe, "--identity", folder / "identity", "--out", folder / "run"]}
    commands["server"] += ["--address", f"127.0.0.1:{port}"]
    for number in range(2):
        provisioning.invite(folder / "identity", f"site{number}", folder / f"site{number}.json")
        commands[f"client {number + 1}"] = ["join", folder / f"site{number}.json", recipe, "--part", f"{number}/2"]
    with ThreadPoolExecutor(len(commands)) as threads, ExitStack() as running:
        peaks = {}
        for name, words in commands.items():
            command = [sys.executable, "-m", "quorate", "federation", *map(str, words), "--data", str(folder)]
            process = subprocess.Popen(command, stdout=sys.stderr)
            running.callback(process.kill)
            peaks[name] = threads.submit(wait_for_peak, process)
        for each in as_completed(peaks.values()):
            each.result()  # if one fails, the others are ended
    return {name: each.result() for name, each in peaks.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--quantize", choices=["none", "nf4"], default="none")
    options = parser.parse_args()
    with TemporaryDirectory() as name:
        folder, sizes = Path(name), QUICK if options.quick else BILLION
        with ProcessPoolExecutor(1, get_context("spawn")) as writer:  # so that this process stays small
            count = writer.submit(write_llama, folder / "model", **sizes, **COMMON).result()
        peaks = federate(folder, write_recipe(folder, options.quantize))
        status = json.loads((folder / "run" / "run.json").read_text())["status"]
    if status != "finished":
        raise SystemExit(f"error: the run is {status}")
    table = f"A Llama of {count / 1e9:.2f} billion parameters with LoRA, in a federation of two"
    column = "bfloat16" if options.quantize == "none" else options.quantize
    for role, peak in peaks.items():
        target = None if role == "server" else TARGET
        place = {"table": table, "row": role, "column": column, "unit": "GB"}
        figure(f"peak memory of {role}, {column}", round(peak / 1e9, 2), target, at_least=False, **place)


if __name__ == "__main__":
    run(main)
