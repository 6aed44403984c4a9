"""What the operator's page and a site's show, also if names, reasons and columns are hostile."""

from __future__ import annotations

import json
import os
import time
from datetime import UTC, datetime, timedelta
from html.parser import HTMLParser

import pytest

from quorate.core.errors import QuorateError
from quorate.core.log import Problem
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.sites.home.site import Site, Training, now
from quorate.sites.pages import operator_page, site_page
from quorate.sites.queue.entries import Queue
from tests.network.conftest import healthy  # noqa: F401
from tests.runs.report.study.studies import make_study, write_study_run

HOSTILE = "<script>alert(1)</script>\"'><img src=x onerror=alert(1)> `<b>`" + "W" * 3000
TAGS = {"script", "img", "b", "style", "iframe"}


class Elements(HTMLParser):
    """Collects the elements of a page, its texts, and what references what."""

    def __init__(self, html):
        super().__init__()
        self.tags, self.attributes, self.text = [], [], ""
        self.feed(html)
        self.close()

    def handle_starttag(self, tag, attrs):
        self.tags.append(tag)
        self.text += "" if tag == "code" else " "
        self.attributes.append(dict(attrs))

    def handle_data(self, data):
        self.text += data


def read(shown):
    """Return the elements of a page: all text is text, and all labels exist."""
    found = Elements(str(shown[1]))
    assert not TAGS & set(found.tags)
    ids = [each["id"] for each in found.attributes if "id" in each]
    assert len(ids) == len(set(ids))
    assert {each["aria-labelledby"] for each in found.attributes if "aria-labelledby" in each} <= set(ids)
    assert not [name for each in found.attributes for name in each if name.startswith("on") or name == "style"]
    found.text = " ".join(found.text.split())
    return found


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    folder = tmp_path_factory.mktemp("federation") / "net"
    provisioning.init(folder, hosts=["127.0.0.1"])
    provisioning.invite(folder, "north", days=10)
    return folder


@pytest.fixture
def queue(tmp_path):
    held = Queue(tmp_path / "queue")
    with held.serving():
        held.refresh()
    return held


def add(queue, *names):
    for name in names:
        (queue.folder / f"{name}.toml").write_text("seed = 1\n")
    queue.refresh()


def client(**facts):
    far = (datetime.now(UTC) + timedelta(days=400)).isoformat()
    plain = {"number": 0, "name": "north", "state": "connected", "since": now(), "expires": far, "quorate": "0.3"}
    return plain | {"trainings": {}} | facts


def test_the_operator_sees_what_runs_waits_and_has_ended(queue, identities):
    add(queue, "one", "two", "three")
    queue.update("one", state="running", started=now())
    queue.update("three", state="failed", ended=now(), why="the loss is not finite")
    queue.note(Problem("round 4 has failed"), "one")
    soon = (datetime.now(UTC) + timedelta(days=5)).isoformat()
    refusal = {"two": {"state": "refused", "why": "`never`: a name"}}
    queue.save_sites([client(trainings=refusal), client(name="south", state="away", since="", expires=soon)])
    run = queue.run("one")
    run.mkdir(parents=True)
    (run / "recipe.toml").write_text('[program]\nrounds = 40\n[federation]\npurpose = "readmission"\n')
    rounds = [{"round": each, "clock_seconds": 3.0 * each} for each in range(1, 11)]
    (run / "rounds.jsonl").write_text("".join(json.dumps(each) + "\n" for each in rounds))
    (run / "metrics.jsonl").write_text('{"step": 5, "accuracy": 0.5}\n{"step": 10, "accuracy": 0.75}\n')
    page = operator_page.page(queue, ServerIdentity.load(identities))
    shown = page.show()
    text = read(shown).text
    for part in (
        "The training three has failed: the loss is not finite",
        "one: round 4 has failed",
        "The training two is refused by north: never: a name",
        "Not connected: south.",
        "The certificate of south ends on",
        "For: readmission",
        "10 of 40",
        "about 1 min 30 s",
        "accuracy: 75.0% after round 10",
    ):
        assert part in text
    assert shown[0].startswith("(5) ")
    os.utime(run / "rounds.jsonl", (time.time() - 300,) * 2)
    text = read(page.show()).text
    assert "The training one has done no round for a while: round 4 has failed" in text
    assert "it stands still, for 5 min" in text
    for form, said in (
        ({"do": "priority", "training": "two", "priority": "7"}, "The training two has priority 7."),
        ({"do": "cancel", "training": "one"}, "The training one is cancelled."),
        ({"do": "repeat", "training": "three"}, "The training three is repeated as three-2."),
    ):
        assert page.act(form) == said
    assert [(each.name, each.state) for each in queue.entries()][:2] == [("two", "waiting"), ("three-2", "waiting")]
    for form in ({}, {"do": "delete", "training": "two"}, {"do": "priority", "training": "two", "priority": "high"}):
        with pytest.raises(QuorateError):
            page.act(form)


def test_the_operator_can_stop_waiting_for_a_person(queue, identities):
    add(queue, "one", "two")
    decisions = {"one": {"state": "accepted", "why": ""}, "two": {"state": "asked", "why": ""}}
    queue.save_sites([client(trainings=decisions)])
    page = operator_page.page(queue, ServerIdentity.load(identities))
    assert read(page.show()).text.count("Don't wait for decisions") == 1
    page.act({"do": "start", "training": "two"})
    assert [each.without_undecided for each in queue.entries()] == [False, True]
    assert "Don't wait" not in read(page.show()).text


def test_operator_page_escapes_untrusted_text(queue, identities):
    name = "<script>alert(1)<|script>\"'><img src=x onerror=alert(1)>"
    add(queue, name, f"{name}2", f"{name}3")
    queue.update(name, state="running", started=now())
    queue.update(f"{name}2", state="failed", ended=now(), why=HOSTILE)
    queue.note(Problem(HOSTILE), name)
    decision = {name: {"state": "refused", "why": HOSTILE}}
    queue.save_sites([client(name=HOSTILE, quorate=HOSTILE, since=HOSTILE, trainings=decision)])
    assert "<script>alert(1)" in read(operator_page.page(queue, ServerIdentity.load(identities)).show()).text


@pytest.fixture
def site(tmp_path, identities):
    (tmp_path / "rules.toml").write_text('tasks = ["table"]\nepsilon_total = 10.0\n')
    held = Site(tmp_path / "home")
    held.create()
    identity = ClientIdentity.load(identities / "invitations" / "north.json")
    return held, site_page.page(held, tmp_path / "rules.toml", identity, lambda: True)


def training(number, **facts):
    return Training(id=f"{number:016x}", name=f"t{number}", offered=now(), **facts)


def test_a_site_sees_what_waits_for_a_person_what_was_sent_and_what_is_spent(site, tmp_path):
    held, page = site
    facts = {"purpose": "readmission", "columns": ("age", "dose"), "rows": 1234, "epsilon": 2.0, "task": "table"}
    held.save(training(1, state="asked", readers={"server": "a sum"}, **facts))
    held.save(training(2, state="training", started=now(), decided_by="rules", **facts))
    held.note_sent(training(2).id, round=6, kind="train", bytes=2_500_000, sha256="ab" * 32)
    held.note(Problem("out of memory"), training(2).id)
    with (held.home / "events.jsonl").open("a") as file:
        early = {
            "time": "2026-01-01T00:00:00+00:00",
            "training": training(2).id,
            "text": "waits for you",
            "problem": True,
        }
        file.write(json.dumps(early) + "\n")
    text = read(page.show()).text
    for part in (
        "Waits for your decision t1",
        "1,234 rows",
        "age, dose",
        "server a sum",
        "7 rounds done, 2.50 MB sent",
        "t2: out of memory",
        "since the beginning 2 10 8",
        "update of the model",
        "A person at this site approves each training before it begins.",
        "This site's certificate ends on",
    ):
        assert part in text
    assert "t2: waits for you" not in text.partition("Waits for your decision")[0]  # as it has begun since
    held.note_sent(training(2).id, round=7, kind="train", bytes=2_500_000, sha256="cd" * 32)
    assert "8 rounds done, 5.00 MB sent" in read(page.show()).text
    (tmp_path / "rules.toml").write_text("tasks = []\n")
    assert "The rules are not valid, so no training runs here" in read(page.show()).text


def test_a_person_decides_about_the_training_that_was_shown(site):
    held, page = site
    held.save(training(1, state="asked"))
    held.save(training(2, state="asked").model_copy(update={"name": training(1).id}))  # the server chooses names
    form = {"do": "approve", "training": training(1).id, "who": "Ada Kern"}
    with pytest.raises(QuorateError, match="your name is missing"):
        page.act(form | {"who": " "})
    assert page.act(form) == "This site takes part in the training t1."
    assert [(each.state, each.decided_by) for each in held.trainings()] == [
        ("accepted", "Ada Kern (on this site's page)"),
        ("asked", ""),
    ]
    page.act(form | {"do": "refuse", "why": "not now"})
    assert (held.trainings()[0].state, held.trainings()[0].why) == ("refused", "not now")


def test_site_page_escapes_untrusted_text(site):
    held, page = site
    texts = {"purpose": HOSTILE, "task": HOSTILE, "why": HOSTILE, "readers": {HOSTILE: HOSTILE}, "columns": (HOSTILE,)}
    for number, state in enumerate(("asked", "training", "accepted", "refused", "failed")):
        held.save(
            training(number, state=state, started=now(), ended=now(), **texts).model_copy(update={"name": HOSTILE})
        )
        held.note(Problem(HOSTILE), training(number).id)
        held.note_sent(training(number).id, round=1, kind=HOSTILE, bytes=1, sha256=HOSTILE)
    shown = page.show()
    assert "<script>alert(1)" in read(shown).text
    assert len(shown[1]) < 200_000


def test_the_quality_of_a_regression_is_that_of_its_most_demanding_validation(queue, identities):
    add(queue, "one")
    queue.update("one", state="finished", ended=now())
    study = make_study()
    write_study_run(queue.run("one"), study, regression={}, result={}, recipe_folder=".", data=None)
    auc = next(each for each in study.validations if each.design == "leave_one_site_out").pooled.measures["auc"]
    text = read(operator_page.page(queue, ServerIdentity.load(identities)).show()).text
    assert f"AUC {auc.value:.3f} at sites that were left out of the fit" in text
