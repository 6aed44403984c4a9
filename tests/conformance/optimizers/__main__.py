"""Prints the matrix for the optimizers of PyTorch and of the installed libraries; arguments select them by name."""

from __future__ import annotations

import sys
import tempfile
from collections import Counter
from functools import partial
from importlib import import_module
from pathlib import Path

import torch

from tests.conformance.optimizers.matrix import measure_plainly, run_row, train
from tests.integrations.launch import run_cases
from tests.loops.transports import gather, join

WIDTH, STEPS = 64, 120  # smaller tensors get no 8-bit state
RATES = (0.01, 0.03, 0.1, 1.0, 10.0, 0.3)
OF_TIMM = ("madgrad", "lookahead_adam", "lamb", "lion", "adan", "adopt", "adamp", "cadamw", "mars", "kron")
OTHERS = (
    *(("bitsandbytes.optim", name, {}) for name in ("AdamW8bit", "Lion8bit", "AdamW32bit")),
    *(("torchao.optim", name, {}) for name in ("AdamW8bit", "AdamW4bit", "AdamWFp8")),
    ("torchao.optim", "_AdamW", {"bf16_stochastic_round": True}),
    ("transformers.optimization", "Adafactor", {"lr": None, "scale_parameter": False}),
    ("transformers.optimization", "Adafactor", {"relative_step": False}),
    *(("timm.optim", "create_optimizer_v2", {"opt": name}) for name in OF_TIMM),
    *(("schedulefree", f"{name}ScheduleFree", {}) for name in ("AdamW", "SGD", "RAdam")),
    ("prodigyopt", "Prodigy", {"lr": 1.0, "d0": 1e-3}),  # in bfloat16, plain PyTorch rounds the default's steps to 0
)


def list_optimizers(words):
    names = [name for name, each in vars(torch.optim).items() if isinstance(each, type) and name != "Optimizer"]
    found = {}
    for module, name, settings in (*(("torch.optim", name, {}) for name in names), *OTHERS):
        label = f"{module}.{name} {settings or ''}"
        try:
            if any(each in label for each in words or [""]):
                found[label] = partial(getattr(import_module(module), name), **settings)
        except ImportError as error:
            print(f"{label}is left out: {error}")
    return found


def tune(make):
    """Return the optimizer with the best rate for the pooled data at which one worker's data train, too, if any."""
    if "lr" in make.keywords:
        return make
    errors = {}
    for rate in RATES[join() :: 2]:
        error = measure_plainly(partial(train, partial(make, lr=rate), torch.float32, WIDTH, STEPS))
        errors[rate] = error if error < 1 else 1.0  # also if it is not a number
    first, second = gather(errors)
    for rate in sorted(RATES, key=(first | second).get):
        tuned = partial(make, lr=rate)
        if measure_plainly(partial(train, tuned, torch.float32, WIDTH, STEPS, rank=0)) < 1:
            return tuned
    return partial(make, lr=min(RATES, key=(first | second).get))


def print_matrix(optimizers, folder):
    counts = Counter()
    show = print if join() == 0 else lambda *_, **__: None
    for label, untuned in optimizers.items():
        make = tune(untuned)
        verdicts, plain = run_row(make, WIDTH, STEPS)
        counts.update(each.partition(":")[0] for each in verdicts.values())
        others = [f"{way} in {dtype}: {each}" for (way, dtype), each in verdicts.items() if each != "equal"]
        show(f"{label} lr {make.keywords['lr']}, plain {max(plain.values()):.3f}", *others, sep="\n    ", flush=True)
    show(dict(counts), flush=True)
    assert not counts["wrong"]


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.compiler.set_stance("force_eager")  # compiling would take most of the time
    case = partial(print_matrix, list_optimizers(sys.argv[1:]))
    with tempfile.TemporaryDirectory() as name:
        sys.argv[1:] = [name]
        run_cases({"case_matrix": case})
        outcome = Path(name, "matrix.rank-0").read_text()
    sys.exit(None if outcome == "passed" else outcome)
