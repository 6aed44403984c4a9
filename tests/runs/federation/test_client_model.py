"""The trained model in the folders of a federation's clients."""

from __future__ import annotations

import asyncio

import pytest
from torch.nn.utils import parameters_to_vector

from quorate.network.serialization import load_tree
from quorate.runs import final_model
from tests.engines.federation_lab import create_identities, lab, recipe, run


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["fed_avg", "ditto"])
def test_clients_have_the_model_that_they_use(tmp_path, algorithm):
    identities = create_identities(tmp_path, 3)
    chosen = recipe(rounds="rounds = 1", lr=f'lr = 0.1\n[algorithm]\nname = "{algorithm}"')

    async def main():
        async with lab(tmp_path, chosen, identities) as it:
            await asyncio.gather(*(it.join(number) for number in range(3)), it.server)

    run(main)
    (state,) = (tmp_path / "home-1").glob("*/memory.safetensors")
    own, shared = (
        parameters_to_vector(final_model.load(folder).module.parameters())
        for folder in (state.parent / "model", tmp_path / "run")
    )
    personal = load_tree(state).get("algorithm", {}).get("personal", shared)
    assert own.equal(personal)
    assert own.equal(shared) == (algorithm == "fed_avg")
