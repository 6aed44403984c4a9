"""Many cases in one launch of several processes, since importing a framework takes seconds.

A module of cases has functions `case_NAME(folder)`, which all ranks call, and ends with `run_cases(globals())`.
To run some cases alone: `python -m tests.integrations.lightning_cases FOLDER NAME ...`.
"""

from __future__ import annotations

import ast
import gc
import multiprocessing
import os
import socket
import subprocess
import sys
import traceback
import warnings
from collections.abc import Callable, Sequence
from multiprocessing.connection import wait
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import torch
import torch.distributed as dist

from quorate.core.errors import QuorateWarning
from quorate.loops.findings import Findings
from tests import copies
from tests.tiers import find_tier

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples" / "frameworks"
OFFLINE = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "RAY_USAGE_STATS_ENABLED": "0"}
_LAUNCHES = {
    "quick": pytest.param(["quick"], marks=pytest.mark.engine_run, id="quick"),
    "rest": pytest.param(["rest"], id="rest"),
    "ci": pytest.param(["quick", "rest"], id="ci"),  # for a module that `make test` does not launch
    "release": pytest.param(["release"], marks=pytest.mark.slow, id="release"),
}
_DILOCO = '"diloco", period=8'
_SHORTER = {
    "EPOCHS = 6": "EPOCHS = 2",
    "max_epochs=6,": "max_epochs=2, enable_progress_bar=False,",
    "max_steps=30": "max_steps=18",
    "max_steps=20": "max_steps=17",
}
"""Replacements that shorten the examples; a synchronisation still follows the first checkpoint."""


def list_cases(module: str, package: str) -> dict[str, str]:
    """Return the name of each case of a module with the tier that its markers give it, without importing it."""
    tree = ast.parse((ROOT / "tests" / package.replace(".", "/") / f"{module}.py").read_text())
    cases = {}
    for each in tree.body:
        if isinstance(each, ast.FunctionDef) and each.name.startswith("case_"):
            markers = [ast.unparse(decorator).removeprefix("pytest.mark.") for decorator in each.decorator_list]
            cases[each.name.removeprefix("case_")] = find_tier(markers)
    return cases


def in_tiers(*launches: str) -> pytest.MarkDecorator:
    """Return a decorator that divides a module's cases among launches; the test passes `tiers` to the module."""
    return pytest.mark.parametrize("tiers", [_LAUNCHES[each] for each in launches])


def require_cases_pass(
    module: str,
    folder: Path,
    prefix: Sequence[str] = (),
    package: str = "integrations",
    ranks: int = 2,
    tiers: Sequence[str] | None = None,
    part: slice | None = None,
    **variables: str,
) -> None:
    """Run all cases of a module, and fail with the traceback of each that has not passed on all ranks.

    Args:
        prefix: The words before the command.
        package: The package of the module in `tests`.
        ranks: The number of processes.
        tiers: Run only the cases of these tiers. A case has the markers that a test would have.
        part: Run only this part of the cases, since a launch has a time limit.
        variables: Additional environment variables.
    """
    names = [name for name, tier in list_cases(module, package).items() if tiers is None or tier in tiers]
    names = names[part or slice(None)]
    assert names, f"{module} has no cases in {tiers}"
    chosen = names if tiers or part else ()
    command = [*prefix, sys.executable, "-m", f"tests.{package}.{module}", str(folder), *chosen]
    environment = os.environ | OFFLINE | {"OMP_NUM_THREADS": "1", "CASE_RANKS": str(ranks)} | variables
    # A new interpreter takes seconds to import torch. But the imports of a copy may have initialised real GPUs.
    copied = "commands" if torch.cuda.is_available() else "all"
    with (folder / "output.txt").open("w") as output, copies.copying(copied):
        subprocess.run(command, cwd=ROOT, env=environment, stdout=output, stderr=output, timeout=280, check=False)
    failures = []
    for name in names:
        outcomes = [path.read_text() for path in sorted(folder.glob(f"{name}.rank-*"))]
        if outcomes != ["passed"] * ranks:
            failures += [f"case_{name}:", *(outcomes or [(folder / "output.txt").read_text()[-1000:]])]
    if failures:
        pytest.fail("\n".join(failures), pytrace=False)


def accept_own_models() -> None:
    """Let all scripts of this process use a worker's own model, which many cases inspect on purpose."""
    is_accepted = Findings.is_accepted
    Findings.is_accepted = lambda own, name: name == "own model" or is_accepted(own, name)


def run_cases(namespace: dict[str, Any], ignored: str | None = None) -> None:
    """Run the cases in `CASE_RANKS` copies of this process. After a failure, new copies go on with the next case."""
    size = int(os.environ.get("CASE_RANKS", 2))
    folder = Path(sys.argv[1])
    names = sys.argv[2:] or [name.removeprefix("case_") for name in namespace if name.startswith("case_")]
    torch.optim.SGD([torch.zeros(1)])  # imports much of torch, once for all ranks
    gc.freeze()  # the ranks' garbage collections would copy all memory
    context = multiprocessing.get_context("fork")
    while left := {name: namespace[f"case_{name}"] for name in names if not any(folder.glob(f"{name}.rank-*"))}:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        ranks = [
            context.Process(target=_run_rank, args=(left, folder, rank, size, port, ignored)) for rank in range(size)
        ]
        for each in ranks:
            each.start()
        ended = wait([each.sentinel for each in ranks])
        first = next(each for each in ranks if each.sentinel in ended)
        first.join()
        for other in ranks:
            other.join(2 if first.exitcode else None)
            other.kill()


def _run_rank(
    cases: dict[str, Callable[[Path], None]], folder: Path, rank: int, size: int, port: int, ignored: str | None
) -> None:
    copies.renew_thread_pool()
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size))
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), TORCHELASTIC_RUN_ID="cases")
    warnings.simplefilter("ignore")
    warnings.simplefilter("error", QuorateWarning)
    if ignored is not None:
        warnings.filterwarnings("ignore", ignored)
    for name, case in cases.items():
        outcome = folder / f"{name}.rank-{rank}"
        outcome.write_text("did not end")
        try:
            with copies.copying("none"):  # a copy would be the child of the launch, and not of this fork
                case(folder / name)
        except BaseException:
            outcome.write_text(traceback.format_exc())
            os._exit(1)
        outcome.write_text("passed")
        if dist.is_initialized():
            dist.barrier()


def without_quorate(source: str) -> str:
    """Return an example as a script for DDP: without the lines that name Quorate, and without their indentation."""
    lines, depth = [], None
    for line in source.splitlines():
        indentation = len(line) - len(line.lstrip())
        if line.strip() and depth is not None and indentation <= depth:
            depth = None
        if not line.endswith("  # Quorate"):
            lines.append(line if depth is None else line[4:])
        elif line.lstrip().startswith("with "):
            depth = indentation
    return "\n".join(lines)


def load_example(name: str, program: str | None = _DILOCO) -> Any:
    """Return a shortened example as a module, with the given arguments for Quorate; with DDP for None."""
    source = (EXAMPLES / f"{name}.py").read_text()
    assert source.count(_DILOCO) == 1
    for full, short in _SHORTER.items():
        source = source.replace(full, short)
    module = ModuleType(name)
    exec(without_quorate(source) if program is None else source.replace(_DILOCO, program), vars(module))
    return module


def flatten(model: torch.nn.Module) -> torch.Tensor:
    return torch.cat([each.detach().float().reshape(-1) for each in model.parameters()])


def gather(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensors of both ranks, stacked."""
    both = [torch.empty_like(tensor) for _ in range(2)]
    dist.all_gather(both, tensor)
    return torch.stack(both)


def is_same_on_both(model: torch.nn.Module) -> bool:
    return torch.equal(*gather(flatten(model)))


def assert_close(first: torch.nn.Module, second: torch.nn.Module, tolerance: float = 0.0) -> None:
    torch.testing.assert_close(flatten(first), flatten(second), rtol=0, atol=tolerance)
