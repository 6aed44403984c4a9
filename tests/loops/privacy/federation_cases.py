"""Cases of `test_processes.py`: parties with `privacy`, a real server, and processes that are killed."""

from __future__ import annotations

import json
import re
import shutil
import time
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import quorate
from quorate.loops.federation.parties import meetings
from tests.commands import until
from tests.integrations.launch import run_cases
from tests.loops.federation.machines import Federation
from tests.loops.privacy.runs import read_charges
from tests.loops.roles import is_computed
from tests.sites.officer.page_text import text_of

BATCH = 40
EPOCHS = 10


def train(party, federation, workers=4):
    """Write the variance of each step's sum; the gradients are zero, so that is its noise."""
    privacy = quorate.DifferentialPrivacy(1.0, 1e-5, epochs=EPOCHS, people=[each // 2 for each in range(40)])
    settings = {"federation": federation, "workers": workers, "privacy": privacy}
    quorate.prepare_columns({"age": [50.0] * 40}, numeric={"age": (0, 100)}, **settings)
    model = nn.Linear(2000, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with quorate.distributed(model, optimizer, "auto", samples=40, **settings):
        for _ in range(EPOCHS):
            for x in quorate.split_work(DataLoader(torch.zeros(40, 2000), BATCH)):
                time.sleep(0.05)
                optimizer.zero_grad()
                (model(x) * torch.zeros(2)).mean().backward()
                total = model.weight.grad * BATCH / 2
                optimizer.step()
                if not is_computed():
                    continue
                with Path("sums.jsonl").open("a") as file:
                    print(json.dumps([float(total.var()), total[0, :4].tolist()]), file=file)
    return True


def read_sums(machine):
    path = machine.folder / "sums.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [each for each in map(json.loads, lines) if each[0]]


def measure(net, sums, parties):
    """Return the variance that one colluding party can't subtract, over that which the ledger has recorded."""
    multiplier = read_charges(1, net.folder)[-1]["noise_multiplier"]
    ratios = [variance / multiplier**2 * (parties - 1) / parties for variance, _ in sums]
    assert min(ratios) > 0.85
    print(f"{net.folder.name}: {len(ratios)} sums of {parties} parties, variance {sum(ratios) / len(ratios):.3f}")
    assert sum(ratios) / len(ratios) == pytest.approx(1, abs=0.04)


def run_with_failure(folder, fail, parties_after=4):
    with Federation(folder) as net:
        parties = [net.join(train, party) for party in range(4)]
        first = parties[1]
        until(lambda: len(read_sums(first)) >= 10, 120)
        fail(net, parties)
        before = read_sums(first)
        assert parties[1].result()
        after = read_sums(first)[len(before) + 1 :] if parties[1] is first else read_sums(parties[1])
        assert len(after) >= 10
        measure(net, before[:10], 4)
        measure(net, after, parties_after)
        assert len({tuple(values) for _, values in before + after}) == len(before + after)
        preparation, *steps = read_charges(1, folder)
        assert "sampling" not in preparation
        assert all("sampling" in each for each in steps)
        assert len(before + after) <= len(steps)
        spent = float(re.findall(r"has spent epsilon ([\d.]+)", parties[1].log)[-1])
        assert 0.85 < spent <= 1
        (record,) = [each for each in (folder / "w1-home/reports").glob("*.html") if "It has ended" in each.read_text()]
        return spent, text_of(record)


def restart(net, parties, numbers):
    for each in numbers:
        parties[each].kill()
    for each in numbers:
        parties[each] = net.join(train, each)


def restart_server(net, parties):
    net.server.kill()
    net.serve()


def case_a_party_restarts_and_its_record_has_the_epsilon(folder):
    spent, record = run_with_failure(folder, lambda net, parties: restart(net, parties, [1]))
    assert f"Epsilon is {spent:.3g} for each person" in record
    for text in ("w0, w1, w2, w3", "The sum of at least 3 sites' updates, with noise", "the initial weights", "age"):
        assert text in record


@pytest.mark.slow
def case_a_party_leaves(folder):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(meetings, "_RETURN_SECONDS", 1.0)
        run_with_failure(folder, lambda net, parties: parties[0].kill(), parties_after=3)


@pytest.mark.slow
def case_the_server_restarts(folder):
    run_with_failure(folder, restart_server)


@pytest.mark.slow
def case_all_restart(folder):
    run_with_failure(folder, lambda net, parties: (restart_server(net, parties), restart(net, parties, range(4))))


@pytest.mark.slow
def case_the_server_loses_its_folder(folder):
    def fail(net, parties):
        net.server.kill()
        shutil.rmtree(net.run)
        net.serve()

    run_with_failure(folder, fail)


if __name__ == "__main__":
    run_cases(globals())
