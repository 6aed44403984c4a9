"""A regression over gRPC whose server and one of whose sites are interrupted has the bits of its simulation."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from quorate.core.errors import RunError
from quorate.federated.round_log import read_rounds
from quorate.federated.statistics import rounds
from quorate.runs.federation.client import run_client
from quorate.runs.recipe.recipe import parse
from quorate.runs.run import simulate
from quorate.statistics.results import read_study
from tests.engines.federation_lab import create_identities, lab
from tests.runs.federation.table_sites import write_table

RECIPE = """
workers = 3
[task]
name = "table"
file = "FILE"
target = "sick"
features = [
    {name = "age", kind = "number", center = 50.0, scale = 15.0},
    {name = "sick", kind = "category", categories = ["no", "yes"]},
]
[program]
name = "regression"
patience = 100.0
[study]
describe = false
[privacy]
secure_aggregation = true
[federation]
absence = 0.2
reconnect = 0.02
reconnect_most = 0.1
"""


@pytest.mark.slow
def test_a_study_continues_after_crashes_with_the_bits_of_its_simulation(tmp_path, monkeypatch):
    monkeypatch.setattr("quorate.runs.run_folder.write_report", lambda folders, path: None)
    for number in range(3):
        write_table(tmp_path / f"s{number}", number)
    identities, recipe = create_identities(tmp_path, 3), parse(RECIPE.replace("FILE", "patients.csv"), "a", tmp_path)
    save, saved, sent = rounds.save_answers, [], []

    def save_or_crash(server, digest, *answers):
        saved.append(digest)
        if len(saved) == 4:  # the sum is revealed, and lost
            raise RunError("a crash")
        save(server, digest, *answers)

    async def main():
        loop = asyncio.get_running_loop()

        def join(it, number, **more):
            home, data = tmp_path / f"h{number}", tmp_path / f"s{number}"
            return asyncio.create_task(run_client(it.identity(number), recipe, home, data=data, log=id, **more))

        def crash_in_second_sum(reply):
            sent.append(reply.what)
            if sent.count("masks:survivors") == 2:
                loop.call_soon_threadsafe(crashing.cancel)

        async with lab(tmp_path, recipe, identities) as it:
            sites, crashing = [join(it, 0), join(it, 1)], join(it, 2, sends=crash_in_second_sum)
            with suppress(asyncio.CancelledError):
                await crashing
            while not it.servers[0]._round_log.events()["gone"]:
                await asyncio.sleep(0.02)
            sites.append(join(it, 2))
            with pytest.raises(RunError, match="a crash"):
                await it.server
        async with lab(tmp_path, recipe, identities, it.port) as it:
            return await asyncio.gather(it.server, *sites)

    with monkeypatch.context() as patch:
        patch.setattr(rounds, "save_answers", save_or_crash)
        result, *_ = asyncio.run(asyncio.wait_for(main(), 100))
    assert len(saved) == len(set(saved)) + 1  # only the lost query is asked again
    pooled = parse(RECIPE.replace("FILE", "s*/patients.csv"), "a", tmp_path)
    simulated = simulate(pooled, 3, tmp_path / "same", tmp_path)
    real, expected = read_study(tmp_path / "run"), read_study(tmp_path / "same")
    assert (real.regression, real.validations[0].pooled) == (expected.regression, expected.validations[0].pooled)
    lines = read_rounds(tmp_path / "run")
    assert [line["round"] for line in lines] == list(range(1, simulated["steps"] + 1))
    assert result["steps"] == simulated["steps"]
    assert all(line["asked"] == line["accepted"] == [0, 1, 2] for line in lines)
