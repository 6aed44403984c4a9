"""Short simulations and federations that count their backward passes on the emulated GPU."""

from __future__ import annotations

import asyncio
import os
from functools import partial

from safetensors.torch import load_file

from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.federation.client import run_client
from quorate.runs.recipe.recipe import resolve
from tests import emulated_gpu
from tests.engines.federation_lab import lab

ALL_CASES = os.environ.get("QUORATE_ALL_CASES") == "1"
QUICK = {"workers": 2, "optimizer": {"name": "sgd", "lr": 0.01}, "diagnosis": {"trials": 0}}
QUICK |= {"self_check": {"enabled": ALL_CASES}, "task": {"name": "digits", "hidden": 4}}
SYNCHRONOUS = {"name": "synchronous_sgd", "steps": 2, "batch": 4}
ROUNDS = {"name": "federated", "rounds": 2, "cohort": 2, "batch": 400, "require": {"samples": 1}}
FEDERATED = {"program": ROUNDS, "comparison": {"local_only": ALL_CASES, "pooled": False}}


def make_recipe(folder, **tables):
    return resolve(QUICK | tables, "devices", folder)


def simulate(recipe, out, device=None, **more):
    """Return the parameters of a simulation, and its number of backward passes on the GPU."""
    emulated_gpu.BACKWARD_PASSES.clear()
    runs.begin(recipe, "simulator", recipe.workers, out, recipe.folder, device=device, **more)
    facts = run_folder.read(out)
    assert not facts.get("not_measured")
    assert "failed" not in facts.get("diagnosis", {}), facts["diagnosis"]
    return load_file(out / "parameters.safetensors"), len(emulated_gpu.BACKWARD_PASSES)


def federate(recipe, folder, identities, **options):
    """Return the parameters of a real federation whose clients have some options, and their passes on the GPU."""

    async def main():
        async with lab(folder, recipe, identities, data=recipe.folder) as it:
            join = partial(run_client, data=recipe.folder, give_up=15, log=it.log.append, **options)
            count = recipe.workers
            await asyncio.gather(
                *(join(it.identity(n), recipe, folder / f"{n}", part=(n, count)) for n in range(count))
            )
            await it.server
            assert not [line for line in it.log if "can't" in line or "failed" in line]

    emulated_gpu.BACKWARD_PASSES.clear()
    asyncio.run(asyncio.wait_for(main(), 120))
    return load_file(folder / "run" / "parameters.safetensors"), len(emulated_gpu.BACKWARD_PASSES)
