"""Cases of `test_processes.py`: parties prepare their columns through a real server."""

from __future__ import annotations

import os
import shutil
import time
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import quorate
from quorate.loops.federation.preparation import client, server
from quorate.loops.privacy.account import Account
from quorate.network.identity import provisioning
from quorate.privacy.secure_aggregation.common.vaults import identity
from tests.commands import until
from tests.integrations.launch import run_cases
from tests.loops.columns.tables import COLUMNS, RARE, make_table, require_pooled_result
from tests.loops.federation.machines import Federation
from tests.loops.privacy.runs import read_charges


def die_at(dies_at):
    exchange = client.Preparer._exchange

    async def die(self, call, stage, content):
        if stage == dies_at:
            os._exit(1)
        return await exchange(self, call, stage, content)

    client.Preparer._exchange = die


def prepare_privately(party, federation, dies_at=None, is_spent=False):
    die_at(dies_at)
    if is_spent:
        Account.count_possible = lambda *_: 0
    settings = {"federation": federation, "workers": 3, "privacy": quorate.DifferentialPrivacy(1, 1e-5)}
    return quorate.prepare_columns({"age": [30 + 10 * party] * 3000}, numeric={"age": (0, 100)}, **settings).means[
        "age"
    ]


def train_privately(party, federation):
    model = nn.Linear(2, 1)
    settings = {"federation": federation, "workers": 3, "privacy": quorate.DifferentialPrivacy(1, 1e-5, epochs=1)}
    with quorate.distributed(model, torch.optim.SGD(model.parameters(), 0.1), "auto", samples=40, **settings):
        pass


def prepare(party, dies_at=None, stop=None, **settings):
    die_at(dies_at)
    table = make_table(party)
    columns = quorate.prepare_columns(table, **COLUMNS | settings, workers=3)
    require_pooled_result(columns, party)
    if stop is not None:
        model = nn.Linear(len(columns.feature_names), 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with quorate.distributed(model, optimizer, workers=3, samples=len(table), **settings):
            while not stop.exists():
                time.sleep(0.02)
                model(columns.transform(table)).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
    return True


def case_the_server_reads_only_totals_and_no_rare_category(folder):
    combine = server.Preparations._combine

    def keep_parts(self, call, attempt):
        for name, (part, content) in attempt.parts.items():
            Path(f"{part.number}-{part.stage}-{name}.part").write_bytes(content)
        return combine(self, call, attempt)

    server.Preparations._combine = keep_parts
    with Federation(folder) as net:
        server.Preparations._combine = combine
        parties = [net.join(prepare, party) for party in range(3)]
        assert all(each.result() for each in parties)
        assert "under masks, with w0, w1, w2" in parties[0].log
        counts = [np.fromfile(each, "<i8") for each in sorted(net.server.folder.glob("1-sum-*"))]
        assert sum(counts)[0] == 94
        assert all(np.abs(each).min() > 10**9 for each in counts)
        seen = b"".join(each.read_bytes() for each in (*net.server.folder.iterdir(), net.run / "columns.json"))
        assert RARE.encode() not in seen
        assert RARE[:20] not in parties[1].log
        assert (net.run / "columns.json").stat().st_mode & 0o077 == 0
        for each in [net.join(train_privately, 0), net.join(prepare_privately, 1)]:  # in the run of the exact totals
            assert "`prepare_columns` was called without `privacy` in this run" in each.wait()
        assert not read_charges(0, folder) + read_charges(1, folder)
        # This comes last, since a forked party would inherit the loaded columns, and refuse them by itself.
        require_pooled_result(quorate.PreparedColumns.load(net.run / "columns.json"), 0)


def case_a_preparation_survives_the_loss_of_a_party_and_of_the_server(folder):
    with Federation(folder) as net:
        stop = folder / "stop"
        parties = [net.join(prepare, party, stop=stop, dies_at=party == 2 and "categories") for party in range(3)]
        parties[2].wait()
        parties[2] = net.join(prepare, 2, stop=stop)
        net.await_rounds(1)
        parties[2].kill()
        parties[2] = net.join(prepare, 2, stop=stop)
        until(lambda: "as the run has stored them" in parties[2].log, 30)
        net.server.kill()
        parties[2].kill()
        shutil.rmtree(net.run)
        net.serve()
        parties[2] = net.join(prepare, 2)
        assert parties[2].result()


def case_parties_pay_once_whoever_is_refused_or_restarts(folder):
    with Federation(folder) as net:
        others = [net.join(prepare_privately, party) for party in range(2)]
        assert "too little of `epsilon`" in net.join(prepare_privately, 2, is_spent=True).wait()
        assert not read_charges(0, folder)
        for stage in ("sum", "result"):
            net.join(prepare_privately, 2, dies_at=stage).wait()
        last = net.join(prepare_privately, 2, is_spent=True)  # which has paid already
        assert [each.result() for each in (*others, last)] == pytest.approx([40] * 3, abs=1)
        assert [len(read_charges(party, folder)) for party in range(3)] == [1, 1, 1]


def case_a_party_with_other_columns_or_keys_is_refused(folder):
    with Federation(folder) as net:
        keys = []
        for party in range(3):
            provisioning.invite(folder / "net", f"w{party}", folder / f"w{party}.json")
            (folder / f"w{party}-home").mkdir()
            keys.append(identity(folder / f"w{party}-home").public.hex())
        first = net.join(prepare, 0, members=keys)
        until(lambda: "1 of 3" in net.server.log, 30)
        assert "its `numeric` has 1, where the other parties' has 5" in net.join(prepare, 1, numeric=["age"]).wait()
        others = [net.join(prepare, 1, members=keys), net.join(prepare, 2)]
        assert "a party that `members` does not list" in first.wait()
        others[1].kill()
        others[0].kill()
        assert all(each.result() for each in [net.join(prepare, party, members=keys) for party in range(3)])


if __name__ == "__main__":
    run_cases(globals(), ignored=".*too rare or unknown")
