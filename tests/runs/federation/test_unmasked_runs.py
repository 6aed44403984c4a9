"""A run that began without masks in version 0.9 continues with the clients that have taken part in it."""

from __future__ import annotations

import asyncio

import pytest

from quorate.engines.grpc.connection import ClientRejected
from quorate.runs import run_folder
from quorate.runs.recipe.private_defaults import with_private_defaults
from tests.engines.federation_lab import create_identities, lab, recipe, run


@pytest.mark.slow
def test_earlier_clients_continue_and_a_new_one_has_to_agree(tmp_path):
    identities = create_identities(tmp_path, 3)
    unmasked = recipe(rounds="rounds = 8")

    async def main():
        async with lab(tmp_path, unmasked, identities) as it:
            clients = [it.join(number) for number in range(3)]
            while len(list(tmp_path.glob("home-*/*/said.jsonl"))) < 3:
                await asyncio.sleep(0.005)
            for each in clients:
                each.cancel()
            await asyncio.gather(*clients, return_exceptions=True)
        run_folder.update(it.where, {"quorate": "0.9.0"})

        async with lab(tmp_path, unmasked, identities) as it:
            it.recipe = with_private_defaults(unmasked)
            with pytest.raises(ClientRejected, match="a client agrees by `secure_aggregation = false`"):
                await it.join(0, tmp_path / "new")
            await asyncio.gather(*(it.join(number) for number in range(3)))
            return await it.server

    assert run(main)["steps"] == 8
