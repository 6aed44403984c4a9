"""Parameters after training with a redundancy code under attack, compared with no attack.

MNIST, the 2NN, 200 steps. Five of 15 simulated workers send -100 times their gradients: under `repetition`, one in each
group of three, and under `cyclic` with s = 5. Then three of nine real processes do, under `repetition` with s = 1.
`--quick` does 10 steps, with three processes.

Reading: Rows give the code and the number of Byzantine workers, among simulated workers or real processes. 0 means that
the attack has no effect. `repetition` is bitwise exact. Under `cyclic`, an attack changes the rounding, and the
difference grows with the learning rate.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor

from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import parse

RECIPE = """
seed = 7
workers = {size}
[task]
name = "mnist"
[program]
name = "coded_sgd"
steps = {steps}
batch = 8
[code]
name = "{code}"
s = {s}
[optimizer]
name = "sgd"
lr = 0.01
momentum = 0.9
[record]
evaluate = 0
checkpoint = 0
"""
ATTACK = """
[attack]
name = "reversed_gradient"
[adversary]
ranks = {ranks}
"""
FIVE = [1, 5, 6, 10, 14]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="folder of data sets")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    if options.data is None:
        skip("MNIST is needed: --data FOLDER")
    steps, (size, ranks) = (10, (3, [2])) if options.quick else (options.steps, (9, [2, 4, 6]))
    with tempfile.TemporaryDirectory() as folder:

        def ends(name: str, code: str, s: int, size: int, ranks: list[int], start: Any = runs.simulate) -> Tensor:
            text = RECIPE.format(size=size, steps=steps, code=code, s=s)
            text += ATTACK.format(ranks=ranks) if ranks else ""
            start(parse(text, name, Path(folder)), size, Path(folder) / name, options.data)
            held = load_file(Path(folder) / name / "parameters.safetensors")
            return torch.cat([each.flatten() for _, each in sorted(held.items())])

        def compared(row: str, honest: Tensor, attacked: Tensor, most: float) -> None:
            place = {"table": "code", "row": row, "column": "largest difference of a parameter"}
            apart = float((honest - attacked).abs().max())
            figure(f"{row}, {steps} steps: largest difference", apart, most, at_least=False, **place)

        for code, s, most in (("repetition", 1, 0.0), ("cyclic", 5, 1e-5)):
            honest, attacked = (ends(f"{code}-{len(ranks)}", code, s, 15, ranks) for ranks in ([], FIVE))
            compared(f"`{code}`, 5 of 15 workers", honest, attacked, most)
        honest = ends("simulated", "repetition", 1, size, [])
        attacked = ends("processes", "repetition", 1, size, ranks, start=runs.processes)
        compared(f"`repetition`, {len(ranks)} of {size} processes", honest, attacked, 0.0)


if __name__ == "__main__":
    run(main)
