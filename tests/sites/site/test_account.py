"""A site's privacy account only grows, whichever of its copies is old or damaged."""

from __future__ import annotations

import asyncio
import json
import shutil
from datetime import timedelta

import dp_accounting
import pytest

from quorate.core.errors import DataError, QuorateWarning
from quorate.core.settings import PrivacySettings
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity
from quorate.sites.home.account import Account, Entry, compute_spent, merge, today
from quorate.sites.home.costs import cost_of_updates
from quorate.sites.home.site import Site, Training
from quorate.sites.protocol import Notice, Report
from quorate.sites.queue.deposits import keep_deposits
from quorate.sites.site.account_copies import AccountCopies


def entry(times=1, days_ago=0, noise=2.0):
    return Entry(training="t", day=today() - timedelta(days=days_ago), noise_multiplier=noise, times=times)


def gaussian(noise, times):
    return pytest.approx(dp_accounting.get_epsilon_gaussian(noise / times**0.5, 1e-5))


def charge(account, times=1):
    account.charge([entry(times)], lambda entries: None)


def test_what_is_spent_before_and_after_a_restoration_adds_up(tmp_path):
    charge(Account(tmp_path))
    backup = Account(tmp_path).path.read_bytes()
    charge(Account(tmp_path), 2)
    lost = Account(tmp_path).read()
    Account(tmp_path).path.write_bytes(backup)
    charge(Account(tmp_path), 4)
    assert Account(tmp_path).add(lost)
    assert compute_spent(Account(tmp_path).read().values(), 1e-5).total == gaussian(2.0, 7)


def test_no_copy_replaces_a_cost_by_a_smaller_one():
    merged = merge({"a": entry(3)}, {"a": entry(1)}, {"a": entry(3, noise=1000.0)})
    assert sorted((each.noise_multiplier, each.times) for each in merged.values()) == [(2.0, 3), (1000.0, 3)]


def test_the_year_has_the_epsilon_of_its_own_messages():
    spent = compute_spent([entry(5, days_ago=366), entry(1, days_ago=365), entry(1)], 1e-5)
    assert (spent.total, spent.year) == (gaussian(2.0, 7), gaussian(2.0, 2))


def test_a_refused_charge_is_not_stored(tmp_path):
    def refuse(entries):
        raise DataError("too much")

    with pytest.raises(DataError):
        Account(tmp_path).charge([entry()], refuse)
    assert Account(tmp_path).read() == {}


@pytest.mark.parametrize("content", [b"", b'{"privacy_account":1,"entr', bytes(100), b"{}"])
def test_a_damaged_account_is_never_taken_for_an_empty_one(tmp_path, content):
    account = Account(tmp_path, tmp_path / "copy.json")
    charge(account)
    account.path.write_bytes(content)
    with pytest.raises(DataError, match="is damaged"):
        Account(tmp_path).read()
    with pytest.warns(QuorateWarning, match="its copy is used"):
        account.add({})
    assert [each.times for each in Account(tmp_path).read().values()] == [1]


def test_correlated_noise_costs_what_the_nodes_of_its_tree_do():
    privacy = PrivacySettings(noise="tree", noise_multiplier=1.0, clip_norm=1.0)
    assert cost_of_updates(privacy, 4, 4, synchronous=True).times == pytest.approx(4 * 1 + 2 * 2**2 + 4**2)
    assert cost_of_updates(privacy, 4, 4, synchronous=False).times == pytest.approx(3 * 4**2)


def test_two_ledgers_of_version_0_3_add_up_and_its_limits_stay_spent(tmp_path):
    site = Site(tmp_path)
    site.create()
    recipe = '[program]\nname = "federated"\nrounds = 1\n[privacy]\nclip_norm = 1.0\nnoise_multiplier = 1.5\n'
    totals = []
    for id in ("a", "b"):
        site.save(Training(id=id, name=id, state="ended", started="2020-01-01T00:00:00+00:00", epsilon=3.0))
        site.recipe(id).write_text(recipe)
        line = {"time": "2020-01-01T00:00:00+00:00", "training": id, "kind": "train", "numbers": {"samples": 9}}
        with (tmp_path / "sent.jsonl").open("a") as file:
            file.write(json.dumps(line) + "\n")
        totals.append(site.spent_epsilon().total)
    assert totals == [3.0, gaussian(1.5, 2)]
    assert site.spent_epsilon().year == 0


def test_the_servers_copy_completes_the_account_of_a_replaced_machine(tmp_path, monkeypatch):
    provisioning.init(tmp_path / "net", hosts=["127.0.0.1"])
    provisioning.invite(tmp_path / "net", "north")
    identity, site, log = ClientIdentity.load(tmp_path / "net/invitations/north.json"), Site(tmp_path / "home"), []

    async def answer(number, report):
        return Notice(revision=1)

    def attend(machine):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / machine))
        site.create()
        copies, server = AccountCopies(site, identity, log.append), keep_deposits(answer, tmp_path / "net", log.append)
        copies.open()
        charge(Account(site.home, copies.local))
        for _ in range(3):
            copies.receive(asyncio.run(server(0, copies.attach(Report()))))
        assert copies.attach(Report()).deposit == ""
        return site.spent_epsilon().total

    assert attend("first") == gaussian(2.0, 1)
    assert log == []
    shutil.rmtree(site.home)
    assert attend("second") == gaussian(2.0, 2)
    assert log == ["the privacy account on this machine was incomplete; the server's copy completes it"]
    (tmp_path / "net/accounts/0").write_text("AAAA" * 20)
    shutil.rmtree(site.home)
    assert attend("second") == gaussian(2.0, 3)
    assert "its copy" in log[1]
    assert len(site.list_restorations()) == 1
    assert "damaged or was encrypted with another key" in log[2]
