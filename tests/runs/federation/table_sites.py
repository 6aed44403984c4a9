"""Sites with generated tables, and a real federation of them."""

from __future__ import annotations

import asyncio

import numpy as np

from quorate.runs.federation.client import run_client
from tests.engines.federation_lab import lab


def write_table(folder, seed, decimal=",", more="", factor=1, rows=120):
    """Write the table of a site, which separates cells by semicolons."""
    folder.mkdir(exist_ok=True)
    generator = np.random.default_rng(seed)
    age, ward = generator.normal(50, 15, rows).round(1), generator.integers(0, 3, rows)
    lines = [
        f"{a * factor:g};{'abc'[w]};{'yes' if a > 50 or w == 2 else 'no'}{more}" for a, w in zip(age, ward, strict=True)
    ]
    head = f"age;ward;sick{';extra' * bool(more)}"
    (folder / "patients.csv").write_text("\n".join([head, *lines]).replace(".", decimal))


def federated(tmp_path, identities, recipe):
    async def main():
        async with lab(tmp_path, recipe, identities) as it:
            clients = [
                run_client(
                    it.identity(number),
                    recipe,
                    tmp_path / f"h{number}",
                    data=tmp_path / f"s{number}",
                    give_up=15,
                    log=it.log.append,
                )
                for number in range(3)
            ]
            outcomes = await asyncio.gather(*clients, return_exceptions=True)
            return outcomes, await asyncio.gather(it.server, return_exceptions=True), it.log

    return asyncio.run(asyncio.wait_for(main(), 100))
