"""Run by two processes for test_on_gpus.py: programs on emulated GPUs, one after the other.

`python -m tests.programs.gpu_programs RANK STORE OUT GPUS` writes how each of `PROGRAMS` has ended, and an exchange
with each codec. If there are fewer GPUs than ranks, the others are on the CPU.
"""

from __future__ import annotations

import json
import sys
import traceback
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.distributed import FileStore
from torch.distributed.distributed_c10d import PrefixStore

from quorate.core.layout import PartOfModel
from quorate.core.prng import Rand, StepContext
from quorate.engines import NullRecorder
from quorate.engines.processes.gpus import destroy_process_group
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import join
from quorate.exchange.exchange import Exchange
from quorate.runs.open_run import build_program
from quorate.runs.recipe.recipe import resolve
from tests import emulated_gpu
from tests.emulated_gpu import DEVICE
from tests.exchange.codecs.laws import NAMES, of_name
from tests.tasks.vertical.parties import PARTIES

RANKS, STEPS = 2, 2
EVERY = {"period": {"name": "every", "tau": 2}}
RING = {"topology": {"name": "ring"}}
TOP_K = {"codec": [{"name": "error_feedback"}, {"name": "top_k"}]}
WARM_UP = {"codec": [{"name": "error_feedback", "warm_up": 1}, {"name": "top_k"}]}
TEXT = "HAMLET:\n" + 10 * "To be, or not to be: that is the question.\n"
GPT = {"task": {"name": "tiny_gpt", "file": "text.txt", "width": 8, "length": 4, "test_sequences": 4}}
PROGRAMS: dict[str, dict[str, Any]] = {
    "synchronous_sgd": {"codec": [{"name": "power_sgd"}]},
    "synchronous_sgd, warm-up": WARM_UP,
    "ad_psgd": RING,
    "auto": {},
    "coded_sgd": {"code": {"name": "repetition", "s": 0}},
    "decoupled_diloco": EVERY,
    "diloco": EVERY,
    "downpour": {},
    "easgd": EVERY,
    "gossip": RING | TOP_K,
    "hierarchical_local_sgd": EVERY | {"sites": {"ranks": [[0], [1]]}},
    "local_sgd": EVERY | {"codec": [{"name": "error_feedback"}, {"name": "gaussian_k"}]},
    "local_sgd, overlap": EVERY | {"program": {"overlap": 1}},
    "parameter_server": TOP_K,
    "pipeline": GPT | {"activation_codec": [{"name": "int8"}]},
    "push_sum": RING,
    "server_rounds": {},
    "sharded_sgd": {"program": {"shards": "states"}},
    "sharded_sgd, gradients": {"program": {"shards": "gradients"}},
    "sharded_sgd, parameters": {"program": {"shards": "parameters"}},
    "split_learning": {"program": {"cut": 1}},
    "streaming_sgd": {"codec": [{"name": "int4"}]},
    "vertical_split_learning": {"task": PARTIES["task"]},
}
"""Tables of recipes by the program's name; what follows a comma tells apart those of one program."""


class _Evaluating(NullRecorder):
    def evaluates(self, step: int) -> bool:
        return True


def train(name: str, store: Any, folder: Path, device: torch.device) -> None:
    """Run a program as a rank of a run does."""
    tables = {"seed": 1, "workers": RANKS, "task": {"name": "digits"}, "optimizer": {"name": "adam", "lr": 0.01}}
    tables |= PROGRAMS[name]
    tables["program"] = {"name": name.partition(",")[0], "steps": STEPS, "batch": 8} | tables.get("program", {})  # type: ignore[operator]
    recipe = resolve(tables, "on GPUs", folder)
    training = recipe.training(RANKS, folder, str(device), divided=True)
    node = ProcessNode(recorder=_Evaluating(), store=PrefixStore(name, store), device=device, timeout=60.0)
    returned = node.run(build_program(recipe, RANKS, training)(node))
    parameters = returned.parameters if isinstance(returned, PartOfModel) else returned
    assert parameters.device == device
    assert bool(parameters.isfinite().any())  # a party knows its own layers only
    dist.barrier()  # an asynchronous worker may still wait for this one
    node.close()


def exchange(name: str, store: Any, device: torch.device) -> None:
    """Sum updates by a codec, twice."""
    node = ProcessNode(store=PrefixStore(f"codec {name}", store), device=device, timeout=60.0)
    update = torch.linspace(-1, 1, 600).to(device)
    codec = Exchange(of_name(name)[0])

    async def program(state: Any) -> None:
        for step in range(2):
            total, state = await codec(node, update.clone(), state, StepContext(step, node.rank, RANKS, Rand(0)))
            assert total.device == device
            assert bool(total.isfinite().all())

    node.run(program(codec.init(update)))
    dist.barrier()
    node.close()


def main(rank: int, store: str, out: Path, gpus: int) -> None:
    """Run all programs until one fails."""
    if rank < gpus:
        emulated_gpu.install(pytest.MonkeyPatch())
    torch.set_num_threads(1)
    shared = join(rank, RANKS, FileStore(store, RANKS), "127.0.0.1", "cuda" if gpus == RANKS else "auto", 60.0)
    device = DEVICE if rank < gpus else torch.device("cpu")
    results = dict.fromkeys([*PROGRAMS, *NAMES], "not run, as another program has failed")
    try:
        for name in results:
            if name in PROGRAMS:
                train(name, shared, out, device)
            else:
                exchange(name, shared, device)
            results[name] = "trained"
    except Exception:
        results[name] = traceback.format_exc()
    (out / f"results-{rank}.json").write_text(json.dumps(results))
    destroy_process_group(failed=True)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], Path(sys.argv[3]), int(sys.argv[4]))
