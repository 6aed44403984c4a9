"""A queue's server outlasts wrong recipes, damaged files, failing trainings, and scripted sites that leave."""

from __future__ import annotations

import asyncio
import os
import shutil
from types import SimpleNamespace

import pytest

from quorate.core.errors import DataError, RunError
from quorate.core.settings import FederationSettings
from quorate.federated import NoClientsLeft
from quorate.network import background
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.runs import run_folder
from quorate.runs.federation.operators import Ports
from quorate.sites.disclosure.refusals import FIXED_TEXT
from quorate.sites.protocol import Connection, Decision, Rejected, Report
from quorate.sites.queue import board, offers, serve
from quorate.sites.queue.entries import Queue
from tests.network.conftest import healthy  # noqa: F401
from tests.sites.queue.queued_training import RECIPE, when

pytestmark = pytest.mark.integration

STUDY = '[task]\nname = "table"\nfile = "a.csv"\ntarget = "y"\n[program]\nname = "regression"\n'
STUDY += "[privacy]\nsecure_aggregation = false\n"


class Stage:
    """A server whose trainings only record their cohort, and do what `behaviour` says."""

    def __init__(self, folder, identities):
        self.queue, self.log, self.begun, self.behaviour = Queue(folder), [], [], {}
        folder.mkdir()
        ports = Ports("127.0.0.1:0", "127.0.0.1:0")
        self.server = serve.QueueServer(self.queue, ServerIdentity.load(identities), None, ports, self.log.append)

    async def train(self, recipe, identity, where, data, ports, log):
        self.begun.append((where.name, recipe.program.keywords["cohort"]))
        if where.name in self.behaviour:
            await self.behaviour[where.name](recipe, where)
        return {}

    def play(self, script):
        async def main():
            tasks = [asyncio.create_task(each) for each in (self.server.serve(), script())]
            done, _ = await asyncio.wait(tasks, timeout=100, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            assert [each.result() for each in done] == [None], self.log

        asyncio.run(main())

    async def report(self, number, **states):
        """Let a site report its decisions by the names of trainings, once they are offered."""
        await when(lambda: states.keys() <= self.server._offers.open.keys())
        ids = {name: each.offer.id for name, each in self.server._offers.open.items()}
        decisions = {ids[name]: Decision(state=state, why=f"reason {number}") for name, state in states.items()}
        return await self.server.board.answer(number, Report(decisions=decisions))

    async def reaches(self, name, state, why=""):
        await when(lambda: any((e.name, e.state) == (name, state) and why in e.why for e in self.queue.entries()))

    def add(self, *names):
        for name in names:
            (self.queue.folder / f"{name}.toml").write_text(RECIPE)


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    folder = tmp_path_factory.mktemp("federation") / "identities"
    provisioning.init(folder, hosts=["127.0.0.1"])
    for name in ("north", "south", "west"):
        provisioning.invite(folder, name)
    return folder


@pytest.fixture
def stage(tmp_path, identities, monkeypatch):
    it = Stage(tmp_path / "queue", shutil.copytree(identities, tmp_path / "identities"))
    monkeypatch.setattr(serve, "serve_with_control_port", it.train)
    monkeypatch.setattr(offers, "_SETTLING", 0.0)
    monkeypatch.setattr(board, "_AWAY", 1000.0)
    for name, seconds in (("_LOOK", 0.01), ("_GRACE", 0.0), ("_RESTART", 0.0)):
        monkeypatch.setattr(serve, name, seconds)
    return it


async def for_ever(recipe, where):
    await asyncio.Event().wait()


async def begin_a_run(recipe, where):
    run_folder.create(where, recipe, "federation", recipe.workers, None, {})
    await asyncio.Event().wait()


def test_each_wrong_recipe_fails_alone_with_its_reason_and_waits_again_when_it_is_corrected(stage):
    folder = stage.queue.folder
    wrong = {
        "typo": (b"[task\n", "is not valid TOML"),
        "latin": (b"# \xe9\n", "is not UTF-8"),
        "empty": (b"", "has no table [program]"),
        "zeros": (bytes(100), "is not valid TOML"),
        "number": (b"program = 3\n", "has no table [program]"),
        "text": (RECIPE.replace("quorum = 2", 'cohort = "2"').encode(), "cohort"),
        "exits": (RECIPE.replace('"federated"', '"exits.py:program"').encode(), "leaving"),
        "n" * 210: (RECIPE.encode(), "200 characters"),
    }
    for name, (content, _) in wrong.items():
        (folder / f"{name}.toml").write_bytes(content)
    (folder / "exits.py").write_text("raise SystemExit('leaving')\n")
    (folder / "folder.toml").mkdir()
    os.mkfifo(folder / "pipe.toml")
    (folder / "link.toml").symlink_to("nowhere")
    (folder / "._good.toml").write_bytes(bytes(100))
    reasons = {name: why for name, (_, why) in wrong.items()}
    reasons |= {"folder": "directory", "pipe": "not a regular file", "link": "there is no file"}

    async def script():
        stage.add("good")
        await stage.reaches("good", "waiting", "0 of at least 2")
        failed = {each.name: each.why for each in stage.queue.entries() if each.state == "failed"}
        assert failed.keys() == reasons.keys()
        for name, why in reasons.items():
            assert why in failed[name]
            assert f"{name}: its recipe can't be used: {failed[name]}" in stage.log
        stage.add("typo")
        await stage.reaches("typo", "waiting", "0 of at least 2")
        assert background.failures() == ""

    stage.play(script)


def test_a_recipe_is_offered_when_it_has_stopped_changing(stage, monkeypatch):
    clock, followed = SimpleNamespace(monotonic=lambda: moment), stage.server._offers
    monkeypatch.setattr(offers, "time", clock)
    monkeypatch.setattr(offers, "_SETTLING", 2.0)
    half, offered = RECIPE.partition("[comparison]")[0], []
    for moment, text in ((0.0, half), (1.5, half), (1.9, RECIPE), (3.5, RECIPE), (4.0, RECIPE)):  # noqa: B007
        (stage.queue.folder / "one.toml").write_text(text)
        followed.refresh(3)
        offered.append(bool(followed.open))
    assert offered == [False, False, False, False, True]


def test_a_training_that_has_begun_keeps_its_recipe_and_says_so(stage):
    stage.add("one")
    stage.server._offers.refresh(3)
    before = stage.server._offers.open["one"]
    run_folder.create(stage.queue.run("one"), before.recipe, "federation", 3, None, {})
    (stage.queue.folder / "one.toml").write_text("[task\n")
    restarted = offers.Offers(stage.queue, stage.server.board, stage.server._log_event)
    restarted.refresh(3)
    assert (restarted.open["one"].offer, restarted.open["one"].needed) == (before.offer, 2)
    assert "one: `one.toml` has changed too late" in stage.log[-1]


@pytest.mark.parametrize("damage", [b"", b'{"trainings": [{"na', bytes(100)], ids=["empty", "cut", "zeros"])
def test_damaged_files_are_reported_and_stay_offered_until_they_are_repaired(stage, damage):
    stage.add("one")

    async def script():
        await stage.reaches("one", "waiting", "0 of at least 2")
        for path in (stage.queue.folder / "queue.json", stage.server.identity.folder / "federation.json"):
            whole = path.read_bytes()
            path.write_bytes(damage)
            await when(lambda: path.name in background.failures())  # noqa: B023
            assert list(stage.server._offers.open) == ["one"]
            path.write_bytes(whole)
            await when(lambda: not background.failures())
        for name in ("sites.json", "events.jsonl", "lock", "serving"):
            (stage.queue.folder / name).write_bytes(damage)
        for number in (0, 1):
            await stage.report(number, one="accepted")
        await stage.reaches("one", "finished")
        await when(lambda: len(stage.queue.sites(warn=False)) == 3)

    stage.play(script)


def test_a_site_is_not_rejected_while_the_server_cannot_read_its_clients(stage):
    folder = stage.server.identity.folder

    async def script():
        await when(lambda: stage.log)
        site = ClientIdentity.load(folder / "invitations/north.json")
        site.addresses = (stage.log[0].rpartition(" ")[2],)
        (folder / "federation.json").write_bytes(b"")
        with pytest.raises(RunError, match="can't read its list of clients") as raised:
            await Connection(site, FederationSettings()).report(Report())
        assert not isinstance(raised.value, Rejected)

    stage.play(script)


@pytest.mark.parametrize(("error", "attempts"), [(KeyError("odd"), 1), (SystemExit("odd"), 1), (OSError("odd"), 3)])
def test_any_error_of_a_training_fails_that_one_only(stage, error, attempts):
    async def fail(recipe, where):
        raise error

    async def script():
        stage.add("one", "two")
        stage.behaviour["one"] = fail
        for number in (0, 1):
            await stage.report(number, one="accepted", two="accepted")
        await stage.reaches("one", "failed", "odd")
        await stage.reaches("two", "finished")
        assert stage.queue.find("one").attempts == attempts

    stage.play(script)


@pytest.mark.parametrize("leaves", ["refused", "failed", "ended"])
@pytest.mark.parametrize(("west", "state"), [("refused", "failed"), (None, "waiting")])
def test_a_training_that_has_lost_too_many_sites_says_why_and_lets_the_next_one_begin(stage, leaves, west, state):
    async def script():
        stage.add("one", "two")
        stage.behaviour["one"] = begin_a_run
        if west is not None:  # or it is away, and may come
            await stage.report(2, one=west, two=west)
        for number in (0, 1):
            await stage.report(number, one="accepted", two="accepted")
        await when(lambda: stage.begun)
        await stage.report(1, one=leaves, two="accepted")
        await stage.reaches("two", "finished")
        await stage.reaches("one", state, "ended at `south`" if leaves == "ended" else "`south`: reason 1")
        if state == "failed":
            assert stage.queue.find("one").why in (await stage.report(0)).over.values()

    stage.play(script)


def test_a_site_that_leaves_before_the_run_begins_is_not_waited_for(stage):
    async def script():
        stage.add("one")
        stage.behaviour["one"] = for_ever  # as the agreement on columns, which needs the whole cohort
        await stage.report(2, one="asked")
        for number in (0, 1, 2):
            await stage.report(number, one="accepted")
        await when(lambda: stage.begun)
        del stage.behaviour["one"]
        await stage.report(2, one="refused")
        await stage.reaches("one", "finished")
        assert stage.begun == [("one", 3), ("one", 2)]

    stage.play(script)


@pytest.mark.parametrize("decision", ["accepted", "refused"])
def test_a_training_waits_for_each_site_that_is_connected_or_expected(stage, monkeypatch, decision):
    monkeypatch.setattr(serve, "_GATHERING", 0.0)
    monkeypatch.setattr(serve, "_RETURNING", 1000.0)
    stage.add("one")
    stage.queue.save_sites([{"name": "west", "state": "connected"}])

    async def script():
        for number in (0, 1):
            await stage.report(number, one="accepted")
        await stage.reaches("one", "waiting", "no decision yet from: `west`; `quorate federation start")
        await stage.report(2, one="asked")
        await stage.reaches("one", "waiting", "a person has to decide at: `west`: reason 2; `quorate federation start")
        await stage.report(2, one=decision)
        await stage.reaches("one", "finished")
        assert stage.begun == [("one", 3 if decision == "accepted" else 2)]

    stage.play(script)


def test_an_interrupted_study_waits_for_all_of_its_sites(stage):
    async def lose_a_site(recipe, where):
        del stage.behaviour["study"], stage.server.board._sites[2]
        raise NoClientsLeft("the study has waited for its sites")

    async def script():
        (stage.queue.folder / "study.toml").write_text(STUDY)
        stage.behaviour["study"] = lose_a_site
        for number, state in ((2, "asked"), (0, "accepted"), (1, "accepted"), (2, "accepted")):
            await stage.report(number, study=state)
        await stage.reaches("study", "waiting", "2 of at least 3 clients take part; away: `west`")
        await stage.report(2, study="accepted")
        await stage.reaches("study", "finished")
        assert stage.begun == [("study", 3)] * 2

    stage.play(script)


def test_an_operator_can_start_a_training_without_a_site_that_has_not_decided(stage):
    waits = (
        f"a person has to decide at: `west`: reason 2; `quorate federation start {stage.queue.folder} two`"
        " begins without them"
    )

    async def script():
        stage.add("one", "two")
        for number, state in ((2, "asked"), (0, "accepted"), (1, "accepted")):
            await stage.report(number, one=state, two=state)
        await when(lambda: f"two: waits: {waits}" in stage.log)
        stage.queue.start("two")
        await stage.reaches("two", "finished")
        assert stage.begun == [("two", 2)]
        assert "two: without some clients: a person has to decide at: `west`: reason 2" in stage.log

    stage.play(script)


def test_study_waits_for_a_site_that_is_away_or_holds_it(stage):
    async def script():
        (stage.queue.folder / "study.toml").write_text(STUDY)
        for number in (0, 1):
            await stage.report(number, study="accepted")
        await stage.reaches("study", "waiting", "away: `west`; `quorate federation start")
        assert '"state": "waiting"' in (stage.queue.folder / "queue.json").read_text()
        held = {stage.server._offers.open["study"].offer.id: Decision(state="asked", why=FIXED_TEXT)}
        await stage.server.board.answer(2, Report(decisions=held))
        stage.server.board._sites[2].seen = None
        await stage.reaches("study", "waiting", "has to decide at: `west`")
        await stage.report(2, study="accepted")
        await stage.reaches("study", "finished")
        assert stage.begun == [("study", 3)]

    stage.play(script)


@pytest.mark.parametrize(("decision", "end"), [("accepted", "finished"), ("refused", "failed")])
def test_study_that_is_held_in_mid_run_waits_for_the_decision(stage, decision, end):
    async def script():
        (stage.queue.folder / "study.toml").write_text(STUDY)
        stage.behaviour["study"] = begin_a_run
        for number in range(3):
            await stage.report(number, study="accepted")
        await when(lambda: stage.queue.has_begun("study"))
        await stage.report(2, study="asked")
        await stage.reaches("study", "waiting", "2 of at least 3 clients take part; a person has to decide at: `west`")
        del stage.behaviour["study"]
        await stage.report(2, study=decision)
        await stage.reaches("study", end)

    stage.play(script)


def test_failure_keeps_its_remedy(stage):
    async def fail(recipe, where):
        raise DataError("too few", "move the knots")

    async def script():
        stage.add("one")
        stage.behaviour["one"] = fail
        for number in range(3):
            await stage.report(number, one="accepted")
        await stage.reaches("one", "failed", "too few (hint: move the knots)")

    stage.play(script)
