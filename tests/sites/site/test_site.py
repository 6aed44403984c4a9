"""What a site keeps outlasts crashes, and files of earlier versions stay readable."""

from __future__ import annotations

import pytest

from quorate.core.errors import QuorateWarning
from quorate.sites.home.site import Setup, Site, Training


def test_a_line_that_a_full_disk_has_cut_off_hides_no_others(tmp_path):
    site = Site(tmp_path)
    site.note_sent("a", bytes=1)
    with (tmp_path / "sent.jsonl").open("a") as file:
        file.write('{"time": "2026-')
    site.note_sent("b", bytes=2)
    site.note_sent("c", bytes=3)
    with pytest.warns(QuorateWarning, match="sent.jsonl` is damaged: skipped line 2"):
        assert [each["training"] for each in site.sent_messages()] == ["a", "b", "c"]


def test_a_home_of_an_earlier_version_has_no_setup(tmp_path):
    site = Site(tmp_path)
    assert site.setup == Setup()
    site.set_up(Setup(client="north", data="/data"))
    assert (site.setup.client, site.setup.data) == ("north", "/data")


def test_trainings_of_earlier_versions_are_read(tmp_path):
    site = Site(tmp_path)
    site.create()
    (tmp_path / "trainings" / "1.json").write_text('{"id": "1", "name": "first", "state": "ended", "rows": 20}')
    assert site.trainings() == [Training(id="1", name="first", state="ended", rows=20)]
