"""After a withdrawn consent, a page names what used the data, what to delete, and what remains."""

from __future__ import annotations

import hashlib

import pytest

from quorate.core.errors import DataError, QuorateError
from quorate.sites.officer import withdrawal
from tests.sites.officer.homes import REFUSED, add, site_in
from tests.sites.officer.page_text import text_of

TABLE = "patient,age\nS1,61\nS2,58\nS7,33\n"


def written(site, tmp_path, **arguments):
    return text_of(withdrawal.write(site.home, "2026-05-01", to=tmp_path / "page.html", **arguments))


def test_trainings_folders_and_steps_are_those_of_the_site(tmp_path):
    site = site_in(tmp_path)
    add(site, "winter", month=2, run="a" * 32)
    add(site, "summer", month=7, epsilon=None)
    add(site, "refused", **REFUSED)
    (site.home / ("a" * 32)).mkdir()
    text = written(site, tmp_path)
    assert "2 trainings may have learnt from these data, 1 of them also after the consent was withdrawn" in text
    assert str(site.home / ("a" * 32)) in text
    assert "quorate federation repeat QUEUE winter" in text
    assert "summer nothing limits what it may reveal about a row" in text
    assert "refused" not in text


def test_a_person_s_rows_are_found_in_the_files_that_trainings_have_read(tmp_path):
    site, table = site_in(tmp_path), tmp_path / "patients.csv"
    table.write_text(TABLE)
    digest = hashlib.sha256(table.read_bytes()).hexdigest()
    add(site, "same", files={str(table): digest})
    add(site, "older", files={str(table): "0" * 64})
    text = written(site, tmp_path, person="S7")
    assert f"{table} row 4, column patient" in text
    assert "yes before" not in text
    assert "yes after the withdrawal, too" in text
    assert "assume so: its files have changed since" in text
    text = written(site, tmp_path, person="S9")
    assert "no: its files are unchanged, and do not contain this person" in text
    assert "1 training may have learnt" in text


def test_training_without_sent_messages_needs_no_retraining(tmp_path):
    site = site_in(tmp_path)
    add(site, state="failed", messages=0)
    text = written(site, tmp_path)
    assert "No recorded model has learnt from these data" in text
    assert "nothing that it learnt has left this site" in text
    assert "federation repeat" not in text


def test_withdrawal_page_lists_run_folders_without_a_record(tmp_path):
    site = site_in(tmp_path)
    (site.home / ("b" * 32)).mkdir()
    assert str(site.home / ("b" * 32)) in written(site, tmp_path)


def test_the_page_replaces_no_rules(tmp_path):
    with pytest.raises(QuorateError, match=r"--out rules\.html"):
        withdrawal.write(site_in(tmp_path).home, "2026-05-01", to=tmp_path / "rules.toml")


def test_invalid_date_is_refused(tmp_path):
    with pytest.raises(DataError, match="`yesterday` is not a valid date"):
        withdrawal.write(site_in(tmp_path).home, "yesterday")
