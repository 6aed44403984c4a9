"""A server with a queue, and sites that stay connected: real connections, and trainings in this process."""

from __future__ import annotations

import asyncio
import errno
import shutil
import socket
from contextlib import suppress

import pytest

from quorate.core.errors import RunError
from quorate.engines.grpc.server import FederationServer
from quorate.network import background
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ServerIdentity
from quorate.runs import run_folder
from quorate.runs.federation.operators import Ports
from quorate.sites.home.site import Site
from quorate.sites.queue import entries, offers, recipes, serve
from quorate.sites.queue.entries import OVER, Queue
from quorate.sites.queue.serve import QueueServer
from quorate.sites.site import attend, work
from quorate.sites.site.attend import Attendant
from quorate.sites.site.processes import Processes
from tests import emulated_gpu
from tests.network.conftest import healthy  # noqa: F401
from tests.sites.queue.queued_training import RECIPE, when

RULES = 'tasks = ["digits"]\nsecure_aggregation = false\nmin_sites = 2\napprove = "rules"\n'


class Lab:
    """A queue, its server, and two sites.

    Args:
        rules: of each site.
    """

    def __init__(self, folder, identities, rules):
        self.log = []
        self.queue = Queue(folder / "queue")
        self.queue.folder.mkdir()
        (folder / "data").mkdir()  # the data gate watches this folder in the whole process
        identity = ServerIdentity.load(identities)
        port = identity.registry.port
        ports = Ports(f"127.0.0.1:{port}", "127.0.0.1:0")
        self.server = QueueServer(self.queue, identity, None, ports, self.log.append)
        self._places = []
        for number, text in enumerate(rules):
            path = folder / f"{number}.toml"
            path.write_text(text)
            bundle = identities / "invitations" / f"{identity.registry.clients[number].name}.json"
            self._places.append((bundle, folder / f"home{number}", folder / "data", path))
        self.restart()

    def until(self, condition, *more):
        """Serve until a condition is met; `more` are further coroutines."""

        async def main():
            tasks = [asyncio.create_task(each) for each in (self.server.serve(), *(s.run() for s in self.sites), *more)]
            try:
                while not condition():
                    for task in tasks:
                        if task.done():
                            task.result()
                    await asyncio.sleep(0.05)
            finally:
                for task in tasks:
                    task.cancel()
                with suppress(asyncio.CancelledError):
                    await asyncio.gather(*tasks, return_exceptions=True)

        asyncio.run(asyncio.wait_for(main(), 100))

    def restart(self):
        """Replace server and sites by new ones with the same folders."""
        self.server = QueueServer(self.queue, self.server.identity, None, self.server.ports, self.log.append)
        self.sites = [Attendant(*each, log=self.log.append) for each in self._places]

    def states(self):
        return {each.name: each.state for each in self.queue.entries()}


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    folder = tmp_path_factory.mktemp("federation") / "identities"
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        provisioning.init(folder, hosts=["127.0.0.1"], port=free.getsockname()[1])
    for name in ("north", "south"):
        provisioning.invite(folder, name)
    return folder


@pytest.fixture
def lab(monkeypatch, tmp_path, identities):
    async def in_this_process(self, function, *arguments, share=1.0):
        await work.take_part(*arguments) if function is work.train else await asyncio.to_thread(function, *arguments)
        return 0

    monkeypatch.setattr(Processes, "run", in_this_process)
    monkeypatch.setattr(attend, "_ENDING", 0.5)
    monkeypatch.setattr(attend, "_POLL", 0.05)
    monkeypatch.setattr(offers, "_SETTLING", 0.0)
    for name, seconds in (("_LOOK", 0.05), ("_GRACE", 0.3), ("_RESTART", 1.0), ("_DISK_PAUSE", 0.2)):
        monkeypatch.setattr(serve, name, seconds)
    return lambda *rules: Lab(tmp_path, identities, rules)


@pytest.mark.slow
def test_each_site_chooses_its_device_by_a_rule(lab, monkeypatch):
    emulated_gpu.install(monkeypatch)
    it = lab(RULES + 'device = "cuda"\n', RULES)
    (it.queue.folder / "one.toml").write_text(RECIPE)
    it.until(lambda: it.states() == {"one": "finished"})
    assert sum("this machine has a GPU" in line for line in it.log) == 1
    assert emulated_gpu.BACKWARD_PASSES


@pytest.mark.slow
def test_trainings_run_in_turn_without_a_command_at_the_sites(lab):
    it = lab(RULES, RULES)
    for name in ("one", "two"):
        (it.queue.folder / f"{name}.toml").write_text(RECIPE)
    it.until(lambda: set(it.states().values()) == {"finished"} and len(it.states()) == 2)
    for name in ("one", "two"):
        assert run_folder.read(it.queue.run(name))["result"]["steps"] == 2
    for site in it.sites:
        assert [(each.state, each.decided_by) for each in site.site.trainings()] == [("ended", "rules")] * 2
        folders = {site.site.home / each.run for each in site.site.trainings()}
        assert len(folders) == 2
        assert all((each / "end.json").exists() for each in folders)
        sent = site.site.sent_messages()
        assert [each["round"] for each in sent if each["kind"] == "train"] == [0, 1, 0, 1]
        assert all(len(each["sha256"]) == 64 and each["bytes"] > 0 for each in sent if each["kind"] == "train")


@pytest.mark.integration
def test_what_breaks_a_rule_does_not_start_and_both_sides_read_why(lab):
    it = lab(RULES, RULES.replace("min_sites = 2", "min_sites = 3"))
    (it.queue.folder / "one.toml").write_text(RECIPE)
    it.until(lambda: "refused" in "".join(each.why for each in it.queue.entries()))
    (entry,) = it.queue.entries()
    assert entry.state == "waiting"
    assert "`min_sites = 3`, and the recipe has `quorum = 2`" in entry.why
    (training,) = it.sites[1].site.trainings()
    assert (training.state, training.why) == ("refused", "`min_sites = 3`, and the recipe has `quorum = 2`")
    assert not it.sites[1].site.sent_messages()


def test_a_restart_of_the_server_asks_nobody_again(lab):
    it = lab()
    (it.queue.folder / "one.toml").write_text(RECIPE.replace("quorum = 2\n", ""))
    (entry,) = it.queue.refresh()
    before = offers.open_training(it.queue, entry, 2)
    settled = recipes.with_cohort(before.recipe, 1)  # as runs store it
    run_folder.create(it.queue.run("one"), settled, "federation", 2, None, {})
    after = offers.open_training(it.queue, entry, 2)
    assert after.offer.recipe != before.offer.recipe
    assert after.offer.id == before.offer.id


@pytest.mark.slow
def test_a_person_approves(lab):
    it = lab(RULES, RULES.replace('"rules"', '"ask"'))
    (it.queue.folder / "one.toml").write_text(RECIPE)

    async def approve():
        site = it.sites[1].site
        while not [each for each in site.trainings() if each.state == "asked"]:
            await asyncio.sleep(0.05)
        assert not it.queue.run("one").exists()
        site.decide("one", refuse=False)

    it.until(lambda: it.states().get("one") in OVER, approve())
    assert it.states() == {"one": "finished"}


@pytest.mark.slow
def test_a_cancelled_training_ends_at_the_sites_and_the_next_one_begins(lab):
    it = lab(RULES, RULES)
    (it.queue.folder / "long.toml").write_text(RECIPE.replace("rounds = 2", "rounds = 100000"))

    async def cancel():
        while not it.sites[0].site.home.exists() or not it.sites[0].site.sent_messages():
            await asyncio.sleep(0.05)
        it.queue.cancel("long")
        (it.queue.folder / "next.toml").write_text(RECIPE)

    it.until(lambda: it.states().get("next") in OVER, cancel())
    assert it.states() == {"next": "finished", "long": "cancelled"}


@pytest.mark.slow
def test_a_training_at_which_all_sites_fail_holds_up_no_other(lab):
    it = lab(RULES, RULES)
    impossible = RECIPE.replace("quorum = 2", "quorum = 2\nrequire = {samples = 1000000}")
    (it.queue.folder / "first.toml").write_text(impossible)
    (it.queue.folder / "second.toml").write_text(RECIPE)
    it.until(lambda: it.states().get("second") in OVER)
    assert it.states() == {"first": "failed", "second": "finished"}
    assert "samples to train on" in it.queue.find("first").why


@pytest.mark.slow
def test_sites_connect_again_to_a_training_that_begins_again(lab, monkeypatch):
    it, failures = lab(RULES, RULES), []
    (it.queue.folder / "one.toml").write_text(RECIPE)
    commit = FederationServer.commit

    def fail_once(self, round, *arguments):
        commit(self, round, *arguments)
        if not failures:
            failures.append(round)
            raise RunError("the disk was full")

    monkeypatch.setattr(FederationServer, "commit", fail_once)
    it.until(lambda: it.states().get("one") in OVER)
    assert (it.states(), failures, it.queue.find("one").attempts) == ({"one": "finished"}, [1], 2)


@pytest.mark.slow
def test_a_repaired_file_repairs_the_training(lab, monkeypatch):
    monkeypatch.setattr(attend, "_AGAIN", 0.2)
    table = RECIPE.replace('name = "digits"', 'name = "table"\nfile = "sick.csv"\ntarget = "sick"\nmodel = "linear"')
    it = lab(*[RULES.replace("digits", "table") + 'never = ["nmae"]\n'] * 2)
    (it.queue.folder / "one.toml").write_text(table)

    async def repair():
        while "holds no `sick.csv`" not in "".join(it.log):
            await asyncio.sleep(0.05)
        rows = [f"{number % 50},{'yes' if number % 50 > 25 else 'no'}" for number in range(200)]
        (it.queue.folder.parent / "data/sick.csv").write_text("\n".join(["age,sick", *rows]))

    it.until(lambda: it.states().get("one") in OVER, repair())
    assert it.states() == {"one": "finished"}
    assert any("the rules name the column `nmae`, which its files don't have" in line for line in it.log)


def test_a_process_that_was_killed_is_named_when_the_site_starts_again(lab):
    it = lab(RULES)
    it.sites[0].site.home.mkdir()
    it.sites[0].site.write_heartbeat()
    it.until(lambda: it.sites[0].connected)
    assert any("the previous process did not end properly" in line for line in it.log)
    assert it.sites[0].site.last_heartbeat() == ""


@pytest.mark.slow
def test_a_restored_queue_says_that_the_sites_have_ended_a_training_and_can_repeat_it(lab, tmp_path):
    it = lab(RULES, RULES)
    (it.queue.folder / "one.toml").write_text(RECIPE)
    it.queue.refresh()
    shutil.copytree(it.queue.folder, tmp_path / "before")

    def have_ended(count):
        return all([each.state for each in site.site.trainings()] == ["ended"] * count for site in it.sites)

    it.until(lambda: it.states()["one"] == "finished" and have_ended(1))

    shutil.copy(tmp_path / "before/queue.json", it.queue.folder)  # the run is newer than this, and finished
    it.restart()
    it.until(lambda: it.states()["one"] in OVER)
    assert it.states() == {"one": "finished"}

    for count in (2, 3):  # the second time, the backup has lost a training `one-2`, too
        shutil.rmtree(it.queue.folder)
        shutil.copytree(tmp_path / "before", it.queue.folder)
        it.restart()

        async def repeat():
            await when(lambda: it.states()["one"] in OVER)
            it.queue.repeat("one")

        it.until(lambda: it.states().get("one-2") in OVER and have_ended(count), repeat())  # noqa: B023
        assert it.states() == {"one": "failed", "one-2": "finished"}
        assert "it has already ended at `" in it.queue.find("one").why
        assert f"`quorate federation repeat {it.queue.folder} one` begins" in it.queue.find("one").why


@pytest.mark.slow
def test_a_full_disk_is_reported_and_the_training_continues_when_there_is_space(lab, monkeypatch):
    it, full, health = lab(RULES, RULES), [], []
    (it.queue.folder / "one.toml").write_text(RECIPE)
    commit = FederationServer.commit

    def unless_full(write):
        def written(path, content):
            if full:
                raise OSError(errno.ENOSPC, "No space left on device", path.name)
            write(path, content)

        return written

    def fill_once(self, round, *arguments):
        commit(self, round, *arguments)
        if not health:
            full.append(True)
            raise OSError(errno.ENOSPC, "No space left on device", "state")

    async def free_space():
        await when(lambda: "storing the end" in background.failures())
        health.append(background.failures())
        full.clear()

    for name in ("write_atomically", "append_line"):
        monkeypatch.setattr(entries, name, unless_full(getattr(entries, name)))
    monkeypatch.setattr(FederationServer, "commit", fill_once)
    monkeypatch.setattr(serve, "_ATTEMPTS", 1)
    it.until(lambda: it.states().get("one") in OVER and not background.failures(), free_space())
    assert it.states() == {"one": "finished"}
    assert "`queue.json`: No space left on device" in health[0]
    assert any("the disk is full" in each["text"] for each in it.queue.events())


@pytest.mark.integration
def test_rules_that_are_tightened_end_a_training_that_runs(lab):
    it = lab(RULES, RULES)
    (it.queue.folder / "one.toml").write_text(RECIPE.replace("rounds = 2", "rounds = 100_000"))
    north = it.sites[0].site

    async def tighten():
        while not north.sent_messages():
            await asyncio.sleep(0.05)
        (north.home.parent / "0.toml").write_text(RULES + "epsilon_total = 1\n")

    it.until(lambda: it.states().get("one") in OVER, tighten())
    assert [each.state for each in north.trainings()] == ["refused"]
    assert "`epsilon_total = 1`" in it.queue.find("one").why


@pytest.mark.slow
def test_a_site_continues_by_itself_when_its_disk_has_room_again(lab, monkeypatch):
    it, save, failures = lab(RULES, RULES), Site.save, []
    (it.queue.folder / "one.toml").write_text(RECIPE)

    def fail_at_first(site, training):
        if training.state == "training" and len(failures) < 2:
            failures.append(training.id)
            raise OSError(errno.ENOSPC, "No space left on device")
        save(site, training)

    monkeypatch.setattr(Site, "save", fail_at_first)
    it.until(lambda: it.states().get("one") in OVER)
    assert it.states() == {"one": "finished"}
    assert any("No space left on device" in line for line in it.log)
