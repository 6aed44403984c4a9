"""Auditors over gRPC: the server has no training data, and each auditor has copies of its clients' tables."""

from __future__ import annotations

import asyncio
import random
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from quorate.core.errors import DataError, RecipeError, RunError
from quorate.core.release_rules import RULES_OF_0_9
from quorate.engines.grpc.connection import ClientRejected
from quorate.federated.round_log import read_rounds
from quorate.network.identity.credentials import ServerIdentity
from quorate.privacy.secure_aggregation.common.vaults import identity
from quorate.runs.federation.auditor import AuditedClient, read_clients, run_auditor
from quorate.runs.federation.auditor_keys import load_auditor_key
from quorate.runs.federation.client import run_client
from quorate.runs.federation.run_rules import RELOADING
from quorate.runs.federation.server import run_server
from quorate.runs.recipe.recipe import parse
from tests.commands import output_of, result
from tests.engines.federation_lab import create_identities, lab, run

SIZE, FORGER = 4, 3
RECIPE = """
workers = 4
[task]
name = "table"
file = "ward.csv"
target = "sick"
model = "linear"
[program]
name = "federated"
rounds = 2
cohort = 4
batch = 16
audits = 4
tolerance = 0.01
patience = {patience}
[optimizer]
name = "sgd"
lr = 0.1
[privacy]
secure_aggregation = "{protocol}"
auditors = [{auditors}]
[comparison]
clients = 0
[federation]
compare_data = false
reconnect = 0.02
reconnect_most = 0.2
"""
FEATURES = """model = "linear"
l2 = 0.01
features = [
    {name = "age", kind = "number", center = 50.0, scale = 10.0},
    {name = "sick", kind = "category", categories = ["no", "yes"]},
]"""


def write_table(folder, seed, limit=50):
    chance = random.Random(seed)
    ages = [chance.gauss(50, 10) for _ in range(60)]
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "ward.csv").write_text("age,sick\n" + "".join(f"{a:.1f},{'yes' if a > limit else 'no'}\n" for a in ages))


class Federation:
    """Four clients, of which the last trains on other labels than its auditor has, and the auditors `c4` and `c5`."""

    def __init__(self, folder):
        self.folder, self.identities, self.log = folder, create_identities(folder, SIZE + 2), []
        self.assigned = {4: [0, 1], 5: [2, 3]}
        for number in range(SIZE + 2):
            (folder / f"home-{number}").mkdir(mode=0o700)
        for number in range(SIZE):
            write_table(folder / f"data-{number}", number)
            shutil.copytree(folder / f"data-{number}", folder / f"copy-{number}")
        write_table(folder / f"data-{FORGER}", FORGER, limit=58)
        write_table(folder / "test", 9)

    def make_recipe(self, protocol="key_holders", patience=60.0, is_settled=True, tolerance=0.01):
        keys = {number: load_auditor_key(self.folder / f"home-{number}").public.hex() for number in self.assigned}
        auditors = ", ".join(f'{{name = "c{n}", key = "{keys[n]}", clients = {self.assigned[n]}}}' for n in keys)
        text = RECIPE.format(protocol=protocol, patience=patience, auditors=auditors)
        text = text.replace("tolerance = 0.01", f"tolerance = {tolerance}")
        return parse(text.replace('model = "linear"', FEATURES) if is_settled else text, "audited", self.folder)

    def join(self, at, number):
        home, data = self.folder / f"home-{number}", self.folder / f"data-{number}"
        joined = run_client(at.identity(number), at.recipe, home, data=data, log=at.log.append, saves_model=False)
        return asyncio.create_task(joined)

    def audit(self, at, number, recipe=None, certificate=None):
        clients = [
            AuditedClient(
                number=each, key=identity(self.folder / f"home-{each}").public.hex(), data=self.folder / f"copy-{each}"
            )
            for each in self.assigned[number]
        ]
        own = replace(at.identity(number if certificate is None else certificate), name=f"c{number}")
        home = self.folder / f"home-{number}"
        return asyncio.create_task(run_auditor(own, recipe or at.recipe, home, clients, log=self.log.append))


@pytest.mark.slow
def test_auditors_with_copies_of_tables_exclude_a_client_that_trains_on_other_data(tmp_path):
    federation = Federation(tmp_path)

    async def main():
        recipe = federation.make_recipe(is_settled=False)
        async with lab(tmp_path, recipe, federation.identities, data=tmp_path / "test") as at:
            others = [federation.audit(at, 4), federation.audit(at, 5), *(federation.join(at, n) for n in range(SIZE))]
            return await at.server, await asyncio.gather(*others, return_exceptions=True), at.log

    found, (*honest, forger), log = run(main)
    assert found["excluded"] == [FORGER]
    assert not [each for each in honest if isinstance(each, Exception)]
    assert isinstance(forger, ClientRejected)
    assert [line["accepted"] for line in read_rounds(tmp_path / "run")] == [[0, 1, 2]] * 2
    assert any("client 3: not confirmed: its update has a relative error" in line for line in federation.log)
    assert not any("relative error" in line for line in (*log, (tmp_path / "run" / "rounds.jsonl").read_text()))


@pytest.mark.slow
def test_an_auditor_follows_the_rules_of_the_servers_run(tmp_path):
    federation = Federation(tmp_path)
    recipe = federation.make_recipe()

    async def main():
        stored = replace(recipe, run_rules=RULES_OF_0_9)
        async with lab(tmp_path, stored, federation.identities, data=tmp_path / "test") as at:
            auditing = federation.audit(at, 4, recipe)
            while "auditor `c4` is connected" not in at.log:
                assert not auditing.done()
                await asyncio.sleep(0.02)
            auditing.cancel()

    run(main)
    assert RELOADING in federation.log


@pytest.mark.slow
def test_a_server_accepts_nothing_without_an_auditor_and_resumes_when_it_is_back(tmp_path):
    federation = Federation(tmp_path)

    async def main():
        async with lab(tmp_path, federation.make_recipe("pairwise"), federation.identities, 0, tmp_path / "test") as at:
            with pytest.raises(ClientRejected, match=r"`tolerance = 0\.5`, and the server's 0\.01"):
                await federation.audit(at, 5, federation.make_recipe("pairwise", tolerance=0.5))
            with pytest.raises(ClientRejected, match="does not name `c0`"):
                await federation.audit(at, 5, certificate=0)
            at.servers[0].auditors._patience = 0.1
            at.servers[0].auditors._identities |= {n: identity(tmp_path / f"home-{n}").public for n in range(SIZE)}
            clients = [federation.join(at, number) for number in range(SIZE)]
            with pytest.raises(RunError, match="has been away"):
                await at.server
        assert read_rounds(at.where) == []
        async with lab(tmp_path, at.recipe, federation.identities, at.port, tmp_path / "test") as at:
            auditors = [federation.audit(at, number) for number in federation.assigned]
            found = await at.server
            await asyncio.gather(*auditors, *clients[:FORGER])
            with pytest.raises(ClientRejected, match="does not confirm"):
                await clients[FORGER]
            return found

    assert run(main)["excluded"] == [FORGER]
    assert [line["accepted"] for line in read_rounds(tmp_path / "run")] == [[0, 1, 2]] * 2


DIGITS = """
workers = 3
task = {name = "digits", hidden = 4}
program = {name = "federated", rounds = 2, cohort = 3, batch = 200, audits = 3}
privacy = {secure_aggregation = true, min_clients = 2}
optimizer = {name = "sgd", lr = 0.1}
comparison = {clients = 0}
"""


def test_a_server_refuses_audits_of_masked_updates_without_auditors(tmp_path):
    server = ServerIdentity.load(create_identities(tmp_path, 0))
    with pytest.raises(RecipeError, match="the recipe names none"):
        asyncio.run(run_server(tmp_path / "run", parse(DIGITS, "audited", Path()), server, "127.0.0.1:0"))


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("number = 0", "must contain only"),
        ('[[client]]\nnumber = 0\nkey = "abc"', r"\[\[client\]\] 1, `key`"),
        (f'[[client]]\nnumber = 0\nkey = "{"ab" * 32}"\ndata = "nowhere"', "is not a folder"),
    ],
)
def test_an_invalid_list_of_clients_is_refused(tmp_path, text, says):
    (tmp_path / "clients.toml").write_text(text)
    with pytest.raises(DataError, match=says):
        read_clients(tmp_path / "clients.toml")


@pytest.mark.slow
@pytest.mark.processes
def test_an_auditor_in_a_process_of_its_own_finds_the_forger_bit_by_bit(tmp_path):
    forgery = 'attack = {name = "fewer_steps"}\nadversary = {f = 1, knowledge = "own"}\n'
    (tmp_path / "audited.toml").write_text(DIGITS + forgery)
    code, out, err = output_of("run", tmp_path / "audited.toml", "--workers", 3, "--out", tmp_path / "run", "--json")
    assert code == 0, err
    assert result(out)["excluded"] == [2]
    assert [line["accepted"] for line in read_rounds(tmp_path / "run")] == [[0, 1]] * 2
