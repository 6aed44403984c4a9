"""Memory per frozen parameter in LoRA training, compared with a plain loop with `peft`.

Two Llamas with random weights in bfloat16 differ in their number of blocks. Each is trained for two steps on one
sequence of 16 tokens, in a process of its own: by a recipe, and by a plain loop, with the weights as stored and in 4
bits. The plain loop computes in bfloat16 on the stored weights, and takes the 4 bits from `BitsAndBytesConfig`.

Takes about a minute and a half; `--quick` takes smaller models, whose figures are rough.

Reading: Two models that differ only in their number of blocks are trained with LoRA. The difference of their peak
memory, from loading to saving, is divided by the difference of their parameters.

With 4 bits (nf4), the final weights of `peft` are smaller than with bfloat16, but its peak is higher.
"""

from __future__ import annotations

import argparse
import multiprocessing
import resource
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

import quorate
from benchmarks.support.figures import figure, run, skip
from benchmarks.support.random_llama import TEXT, write_llama

SIZES = {"vocab_size": 4096, "hidden_size": 1024, "intermediate_size": 3072, "num_attention_heads": 8}
TARGETS = {"none": 3.0, "nf4": 1.5}
LENGTH, STEPS, RANK = 16, 2, 8
PRELOADED = ["peft", "bitsandbytes", "transformers.models.llama.modeling_llama", "quorate.runs.run"]


def train_recipe(model: Path, quantize: str) -> None:
    """Train by `quorate.run`."""
    task = {"name": "language_model", "file": "a.txt", "length": LENGTH, "model": str(model), "quantize": quantize}
    recipe = {
        "workers": 1,
        "task": task | {"lora": {"r": RANK}},
        "program": {"name": "synchronous_sgd", "steps": STEPS, "batch": 1},
        "optimizer": {"name": "adam", "lr": 0.001},
    }
    quorate.run(recipe, data=model.parent, out=model.parent / f"run-{model.name}-{quantize}")


def train_plain(model: Path, quantize: str) -> None:
    """Train by a plain loop."""
    import peft
    import transformers

    transformers.utils.logging.disable_progress_bar()
    options: dict[str, Any] = {}
    if quantize != "none":
        config = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type=quantize)
        options = {"quantization_config": config, "device_map": "cpu"}
    base = transformers.AutoModelForCausalLM.from_pretrained(model, **options)
    adapted, tokens = peft.get_peft_model(base, peft.LoraConfig(r=RANK)).train(), torch.arange(LENGTH)[None]
    optimizer = torch.optim.Adam([each for each in adapted.parameters() if each.requires_grad])
    for _ in range(STEPS):
        adapted(tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def measure_peak(train: Callable[[Path, str], None], model: Path, quantize: str) -> int:
    """Train, and return this process's peak of resident memory in bytes."""
    torch.set_num_threads(1)
    train(model, quantize)
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    if not all(map(find_spec, ("peft", "bitsandbytes"))):
        skip("needs the extra `quantization`")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)
    with TemporaryDirectory() as name, ProcessPoolExecutor(2, context, max_tasks_per_child=1) as pool:
        models = {layers: Path(name) / f"llama-{layers}" for layers in ((1, 3) if options.quick else (2, 12))}
        (Path(name) / "a.txt").write_text(TEXT)
        written = [pool.submit(write_llama, path, num_hidden_layers=layers, **SIZES) for layers, path in models.items()]
        fewer, more = (each.result() for each in written)
        contenders = {"Quorate": train_recipe, "peft": train_plain}
        peaks = {
            (quantize, who): [pool.submit(measure_peak, train, path, quantize) for path in models.values()]
            for quantize in TARGETS
            for who, train in contenders.items()
        }
        for (quantize, who), (small, large) in peaks.items():
            slope, row = (large.result() - small.result()) / (more - fewer), quantize.replace("none", "bfloat16")
            target = TARGETS[quantize] if who == "Quorate" and not options.quick else None
            place = {"table": "bytes per frozen parameter", "row": row, "column": who}
            figure(f"bytes a parameter, {row}, {who}", round(slope, 2), target, at_least=False, **place)


if __name__ == "__main__":
    run(main)
