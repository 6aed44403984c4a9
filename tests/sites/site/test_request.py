"""Those who approve a training see its whole request, and approve no other."""

from __future__ import annotations

import html
import json

import pytest

from quorate.core.errors import RecipeError
from quorate.network.identity.credentials import ClientIdentity
from quorate.sites.home.request import describe_settings, format_approval
from quorate.sites.home.site import Setup
from quorate.sites.officer import report
from quorate.sites.pages import site_page
from tests.commands import call
from tests.sites.site.ward_site import FEATURES

pytestmark = pytest.mark.integration


def test_log_page_and_report_show_the_whole_request_as_text(ward, tmp_path, monkeypatch, capsys):
    towns = ["<img src=x>\x1b[2J\u202e\n", *(f"town {number}" for number in range(300))]
    id = ward.offer(task=f"{FEATURES}rows = {{age = {{max = 96.0000001}}, town = {json.dumps(towns)}}}")
    assert ward.decide(id, approve="ask", min_cell=7).state == "asked"
    ward.site.note("waits for you", id)
    ward.site.note("a later event")
    assert call(monkeypatch, "federation", "log", ward.site.home, "--last", 1, "--json") == 0
    request = json.loads(capsys.readouterr().out.splitlines()[0])["request"]
    assert request["Only rows with"] == f"{{age = {{max = 96.0000001}}, town = {json.dumps(towns)}}}"
    assert "scale = 10.0" in request["Encoding of input 1"]
    assert request["min_cell that applies"].startswith("7 ")
    assert "an update of the model" in request["What may leave"]

    assert call(monkeypatch, "federation", "log", ward.site.home, "--last", 1) == 0
    identity = ClientIdentity.load(ward.place.bundle)
    live = str(site_page.page(ward.site, tmp_path / "rules.toml", identity, lambda: True).show()[1])
    written = report.write(ward.site.home, id, to=tmp_path / "report.html")[0].read_text()
    assert "<img" not in live + written
    for shown in (capsys.readouterr().out, html.unescape(live), html.unescape(written)):
        assert all(text in shown for text in request.values())


def test_log_says_who_asks_what_leaves_and_the_work_before_the_settings(ward, monkeypatch, capsys):
    id = ward.offer(rounds=3)
    training = ward.decide(id, approve="ask")
    ward.site.set_up(Setup(federation="hospitals"))
    ward.site.note("waits for you", id)
    assert call(monkeypatch, "federation", "log", ward.site.home, "--last", 1) == 0
    out = capsys.readouterr().out
    parts = ('"hospitals" asks this site to help to train', "Target:", "What may leave:", "Rounds: 3.", "Also in [")
    places = [out.index(each) for each in parts]
    assert places == sorted(places)
    assert all(f"Readable by {who}: {what}" in out for who, what in training.readers.items())


def test_unknown_and_invalid_settings_are_shown_too():
    _, others = describe_settings({"task": {"features": 3, "a\nb": 0}, "study": "x", "codec": [{"name": "int8"}]})
    assert list(others.values()) == [r'features = 3, "a\nb" = 0', 'study = "x", codec = [{name = "int8"}]']


def test_a_recipe_that_replaces_another_is_approved_only_by_its_id(ward):
    shown = ward.decide(ward.offer(), approve="ask")
    ward.site.save(shown.model_copy(update={"state": "cancelled"}))
    other = ward.decide(ward.offer(rounds=3), approve="ask")
    with pytest.raises(RecipeError, match="different recipes under the name"):
        ward.site.decide("study", refuse=False)
    assert format_approval(ward.site, other).endswith(other.id)
    assert ward.site.decide(other.id, refuse=False).state == "accepted"


def test_a_recipe_that_changes_after_its_approval_is_refused(ward):
    id = ward.offer()
    ward.decide(id, approve="ask")
    ward.site.decide(id, refuse=False)
    path = ward.site.recipe(id)
    path.write_text(path.read_text().replace("scale = 10.0", "scale = 9.0"))
    assert not ward.take_part(id, [("train", 0, {})], approve="ask")
    assert "not the one that was approved" in ward.site.load(id).why
