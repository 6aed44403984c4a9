"""Peak memory that `quorate check` forecasts, compared with the measured peak.

Each case runs as `quorate run` in processes of its own, for a few steps. Its peak is the largest resident memory of any
of them, as the kernel reports it. The pretrained model is a Llama with random weights in bfloat16.

    python -m benchmarks.large_models.memory_forecast [--quick] [CASE ...]

Reading: Each case runs for a few steps. The measured value is the peak resident memory of its largest process, and the
forecast is what `quorate check` prints for it. All models but the CNN are small language models.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import torch

from benchmarks.support.figures import figure, run
from quorate.runs.memory.estimates import MemoryForecast
from quorate.runs.peak_memory.forecast import forecast_memory
from quorate.runs.recipe.recipe import load
from quorate.training.model_size import build_without_weights

_TABLE = "Forecast and measured peak memory"
_CNN = """
import torch
from torch import nn
from quorate import Task

def model():
    blocks = [[nn.Conv2d(a, b, 3, padding=1), nn.BatchNorm2d(b), nn.ReLU()] for a, b in [(3, 8)] + [(8, 8)] * 5]
    return nn.Sequential(*sum(blocks, []), nn.AdaptiveAvgPool2d(4), nn.Flatten(), nn.Linear(128, 10))

def task():
    x, y = torch.randn(400, 3, 192, 192), torch.randint(10, (400,))
    return Task(model, nn.functional.cross_entropy, (x[:384], y[:384]), (x[384:], y[384:]))
"""
# The kernel's peak of a child includes what its parent held at the fork, so a small process starts the run.
_MEASURE = """
import resource, subprocess, sys
code = subprocess.run(sys.argv[1:], stdout=subprocess.DEVNULL).returncode
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * (1 if sys.platform == "darwin" else 1024))
sys.exit(code)
"""


class Case(NamedTuple):
    """A recipe.

    Args:
        task: The table [task].
        tables: The other tables, in place of the defaults.
        is_real: Whether it runs on real processes.
    """

    task: dict[str, Any]
    tables: dict[str, Any] = {}  # noqa: RUF012
    workers: int = 1
    is_real: bool = False


def _describe_gpt(layers: int, width: int, length: int = 16) -> dict[str, Any]:
    return {**_TEXT, "layers": layers, "width": width, "heads": 8, "length": length}


def _describe_steps(batch: int, name: str = "synchronous_sgd") -> dict[str, Any]:
    return {"program": {"name": name, "steps": 2, "batch": batch}}


_TEXT = {"name": "language_model", "file": "train.txt", "test_file": "test.txt"}
_LORA = {**_TEXT, "model": "llama", "length": 16, "lora": {"r": 8}}
CASES = {
    "whole model": Case(_describe_gpt(6, 1024)),
    "LoRA on bfloat16": Case(_LORA),
    "quantised": Case({**_LORA, "quantize": "nf4"}),
    "activation checkpointing": Case(
        _describe_gpt(4, 32, 16), {**_describe_steps(16384), "training": {"checkpoint_activations": True}}
    ),
    "long sequences": Case({**_describe_gpt(2, 32, 4096), "heads": 1}, _describe_steps(4)),
    "CNN": Case({"name": "cnn.py:task"}, _describe_steps(64)),
    "four simulated workers with error feedback": Case(
        _describe_gpt(2, 1024), {"codec": [{"name": "error_feedback"}, {"name": "int8"}]}, workers=4
    ),
    "DiLoCo": Case(
        _describe_gpt(2, 1024), {**_describe_steps(1, "diloco"), "period": {"name": "every", "tau": 1}}, workers=3
    ),
    "two real processes": Case(_describe_gpt(4, 1024), workers=2, is_real=True),
    "a federation with SCAFFOLD": Case(
        _describe_gpt(2, 1024),
        {
            "program": {"name": "federated", "rounds": 2, "cohort": 2, "batch": "full"},
            "optimizer": {"name": "sgd", "lr": 0.01},
            "algorithm": {"name": "scaffold"},
        },
        workers=2,
        is_real=True,
    ),
}


def format_value(value: Any) -> str:
    """Return a value as TOML."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {format_value(each)}" for key, each in value.items()) + "}"
    return f"[{', '.join(map(format_value, value))}]" if isinstance(value, list) else json.dumps(value)


def write_case(folder: Path, case: Case) -> Path:
    """Write a case's recipe and its texts, which have as many tokens as its steps need."""
    tables = {"task": case.task, **_describe_steps(1), "optimizer": {"name": "adam", "lr": 1e-4}, **case.tables}
    batch, length = tables["program"]["batch"], case.task.get("length", 1)
    samples = case.workers * (2 if batch == "full" else batch + 1)
    folder.mkdir()
    for name, count in (("train.txt", samples), ("test.txt", 1)):
        (folder / name).write_text(("a b c d e f g " * count * length)[: count * length - 1])
    (folder / "cnn.py").write_text(_CNN)
    if "model" in case.task:
        (folder / "llama").symlink_to(folder.parent / "llama")
    lines = [f"{name} = {format_value(table)}" for name, table in {"workers": case.workers, **tables}.items()]
    (folder / "recipe.toml").write_text("\n".join(lines) + "\n")
    return folder / "recipe.toml"


def save_llama(folder: Path, layers: int) -> None:
    """Write a Llama with random weights, and a tokenizer of single characters."""
    import tokenizers
    import transformers

    letters = ["<end>", *" abcdefg"]
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE({each: i for i, each in enumerate(letters)}, []))
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>").save_pretrained(folder)
    sizes = {"hidden_size": 1536, "intermediate_size": 4096, "num_attention_heads": 12, "vocab_size": 8000}
    config = transformers.LlamaConfig(num_hidden_layers=layers, dtype="bfloat16", eos_token_id=0, **sizes)
    with torch.device("meta"):
        model = transformers.AutoModelForCausalLM.from_config(config)
    values = (0.02 * torch.randn(sizes["vocab_size"] * sizes["hidden_size"])).bfloat16()
    for each in model.to_empty(device="cpu").parameters():
        each.data.copy_(values[: each.numel()].view_as(each) + (each.dim() == 1))
    model.save_pretrained(folder)


def forecast_case(path: Path) -> MemoryForecast:
    """Return the forecast that `quorate check` prints."""
    recipe = load(path)
    task = recipe.load_any_task(path.parent)
    model = build_without_weights(task)
    assert model is not None
    return forecast_memory(recipe, recipe.workers, task, model)


def measure_case(path: Path, case: Case) -> int:
    """Return the peak resident bytes of the largest process of a run."""
    options = ["--data", ".", "--out", "run", *(["--workers", str(case.workers)] if case.is_real else [])]
    command = [sys.executable, "-c", _MEASURE, sys.executable, "-m", "quorate", "run", path.name, *options]
    done = subprocess.run(command, cwd=path.parent, capture_output=True, text=True, check=False)
    shutil.rmtree(path.parent / "run", ignore_errors=True)
    if done.returncode:
        raise SystemExit(done.stderr)
    return int(done.stdout)


def main() -> None:
    named = [each for each in sys.argv[1:] if not each.startswith("--")] or ["DiLoCo"] * ("--quick" in sys.argv)
    cases = {name: case for name, case in CASES.items() if not named or any(each in name for each in named)}
    with tempfile.TemporaryDirectory() as temporary:
        if any("model" in case.task for case in cases.values()):
            save_llama(Path(temporary) / "llama", 16)
        paths = [write_case(Path(temporary) / str(number), case) for number, case in enumerate(cases.values())]
        with ThreadPoolExecutor(1 if os.getloadavg()[0] > 1 else 2) as pool:  # memory does not depend on the load
            peaks = pool.map(measure_case, paths, cases.values())
            for (name, case), path, peak in zip(cases.items(), paths, peaks, strict=True):
                found = forecast_case(path)
                largest = max(found.roles.values(), key=lambda each: each.total) if case.is_real else found.simulation
                place: dict[str, Any] = {"table": _TABLE, "row": name}
                parts = {part: round(size / 1e6) for part, size in largest.parts.items()}
                more = {"parts": parts, "omissions": found.omissions}
                figure(f"{name}: forecast", largest.total / 1e9, unit="GB", column="forecast", **place, **more)
                figure(f"{name}: measured", peak / 1e9, unit="GB", column="measured", **place)
                error = 100 * abs(largest.total / peak - 1)
                figure(f"{name}: error", error, 20, at_least=False, unit="%", column="error", **place)


if __name__ == "__main__":
    run(main)
