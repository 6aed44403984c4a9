"""The report to a site's data protection officer: true, complete, and text whatever users and networks say."""

from __future__ import annotations

import csv
import hashlib
import re
from html.parser import HTMLParser

import dp_accounting
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorate.core.errors import QuorateError
from quorate.core.files import to_json
from quorate.sites.disclosure.exit_gate import DERIVABLE, ENCRYPTED_ROWS, OWN_NOISE, SECURE_AGGREGATION
from quorate.sites.home.rules import Statements
from quorate.sites.officer import report as reports
from quorate.sites.officer import withdrawal
from tests.sites.officer.homes import RECIPE, REFUSED, RULES, add, site_in
from tests.sites.officer.page_text import text_of


def report(site, tmp_path, **arguments):
    page, listed = reports.write(site.home, to=tmp_path / "page.html", **arguments)
    return text_of(page), listed


def test_a_training_s_page_says_what_was_used_sent_and_promised(tmp_path):
    site = site_in(tmp_path)
    add(site, purpose="fewer readmissions", columns=("age", "ward"), people=380)
    text, listed = report(site, tmp_path, training="readmission")
    for fact in (
        "fewer readmissions",
        "age, ward",
        "400",
        "380",
        "2.00 kB",
        "Epsilon is at most 4",
        "3 May 2026, 08:00",
    ):
        assert fact in text
    assert hashlib.sha256(listed.read_bytes()).hexdigest() in text
    with listed.open() as file:
        assert [row["sha256"] for row in csv.DictReader(file)] == [f"{round:064x}" for round in range(2)]


def test_unfilled_statements_are_marked_missing(tmp_path):
    site = site_in(tmp_path, RULES + '[report]\nofficer = "Jane Doe"\n')
    add(site)
    text, _ = report(site, tmp_path, training="readmission")
    assert "Jane Doe" in text
    assert text.count("missing: please fill in") == len(Statements.model_fields) - 1


def test_report_states_missing_protections(tmp_path):
    site = site_in(tmp_path)
    add(site, recipe="", epsilon=None)
    text, _ = report(site, tmp_path, training="readmission")
    assert "No. The server could read this site's updates" in text
    assert "No. Nothing limits what the model may reveal" in text
    assert "Not included, because nothing limits their epsilon: readmission" in text


def test_a_refused_training_has_used_no_data(tmp_path):
    site = site_in(tmp_path)
    add(site, **REFUSED)
    text, _ = report(site, tmp_path, training="readmission")
    assert "did not take part. The site's rules do not allow it: purposes does not include it." in text
    assert "What left this site" not in text


def test_a_year_s_register_has_its_trainings_refusals_and_epsilons(tmp_path):
    site = site_in(tmp_path)
    add(site, "first", month=2)
    add(site, "second", month=2, epsilon=6.0)
    add(site, "third", month=9, state="failed", why="the loss is not finite")
    add(site, "earlier", year=2025)
    add(site, "unwanted", **REFUSED)
    text, _ = report(site, tmp_path, year=2026)
    assert "took part in 3 trainings, and refused 1. It sent 6 messages with 6.00 kB." in text
    assert re.search(r"February 6 March 0 .* September 4 ", text)
    assert "--training earlier" not in text
    # Of these trainings only the limits are known, and each may have had a ledger of its own.
    precision = sum(dp_accounting.get_sigma_gaussian(each, 1e-5) ** -2 for each in (4, 6, 4, 4))
    shown = float(re.search(r"All trainings so far ([0-9.]+) 10", text)[1])
    assert shown == pytest.approx(dp_accounting.get_epsilon_gaussian(precision**-0.5, 1e-5), rel=0.01)


def test_a_training_that_lasts_beyond_new_year_is_in_both_registers(tmp_path):
    site = site_in(tmp_path)
    add(site, started="2026-12-30T08:00:00+00:00", ended="2027-01-02T08:00:00+00:00")
    for year in (2026, 2027):
        assert "took part in 1 training," in report(site, tmp_path, year=year)[0]
    assert "took part in 0 trainings," in report(site, tmp_path, year=2028)[0]


def test_measured_figures_stand_beside_the_promised_ones(tmp_path):
    site = site_in(tmp_path)
    add(site, run="a" * 32)
    model = site.home / ("a" * 32) / "model"
    model.mkdir(parents=True)
    (model / "run.json").write_text("{}")
    text, _ = report(site, tmp_path, training="readmission")
    assert f"quorate audit {model} --data {tmp_path} --out {model.parent / 'audit'}" in text
    bounds = [
        {"name": "loss threshold", "kind": "attack", "value": 0.54, "low": 0.51, "high": 0.57},
        {"name": "differential privacy", "kind": "upper bound", "value": 0.98, "low": 0.98, "high": 0.98},
    ]
    found = [
        {"party": "server", "target": "a row", "leaks": True},
        {"party": "server", "target": "a label", "leaks": False},
    ]
    (model.parent / "audit").mkdir()
    lines = [{"key": "k", "part": "attack", "found": found}, {"key": "k", "part": "bounds", "found": bounds}]
    (model.parent / "audit" / "parts.jsonl").write_text("".join(to_json(each) + "\n" for each in lines))
    text, _ = report(site, tmp_path, training="readmission")
    assert "54 % (between 51 and 57 %)" in text
    assert "at most 98 %" in text
    assert "it recovered: server: a row." in text


TAGS = {
    *("html", "head", "meta", "title", "style", "script", "body", "main", "section", "div", "h1", "h2", "h3", "p"),
    *("table", "thead", "tbody", "tr", "th", "td", "br", "pre"),
}
MARKUP = st.sampled_from(
    ["<script>alert(1)</script>", '"><img src=x onerror=alert(1)>', "</title>", "&lt;", "<!--", "\n", "'"]
)


class Tags(HTMLParser):
    def __init__(self):
        super().__init__()
        self.tags, self.attributes = [], set()

    def handle_starttag(self, tag, attributes):
        self.tags.append(tag)
        self.attributes |= {name for name, _ in attributes}

    def handle_comment(self, data):
        self.tags.append("comment")


@pytest.mark.integration
@settings(max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.text(max_size=8) | MARKUP, max_size=4).map("".join).filter(lambda text: "\0" not in text))
def test_untrusted_text_is_html_escaped(tmp_path, hostile):
    site = site_in(tmp_path)
    for each in site.trainings():
        site.recipe(each.id).with_suffix(".json").unlink()
    texts = dict.fromkeys(("purpose", "why", "decided_by", "quorate", "task"), hostile)
    add(site, hostile, **texts, columns=(hostile,), readers={hostile: hostile}, files={hostile: hostile}, recipe=RECIPE)
    add(site, hostile, **texts | REFUSED | {"why": hostile})
    for arguments in ({"training": f"{0:016x}"}, {"year": 2026}):
        page, _ = reports.write(site.home, to=tmp_path / "page.html", **arguments)
        found = Tags()
        found.feed(page.read_text())
        assert set(found.tags) <= TAGS
        assert found.tags.count("script") == 2
        assert found.attributes <= {"lang", "charset", "http-equiv", "content", "name", "class", "style"}


def test_a_cell_of_the_list_cannot_inject_a_formula(tmp_path):
    site = site_in(tmp_path)
    add(site, "=1+1")
    _, listed = report(site, tmp_path, year=2026)
    assert ",'=1+1," in listed.read_text()


def test_the_list_of_messages_replaces_no_table(tmp_path):
    site, table = site_in(tmp_path), tmp_path / "patients.csv"
    table.write_text("a table")
    reports.write(site.home, to=tmp_path / "patients.html")
    assert table.read_text() == "a table"


def test_invalid_home_or_output_suffix_is_refused(tmp_path):
    with pytest.raises(QuorateError, match="is not the home folder of a site"):
        reports.write(tmp_path)
    with pytest.raises(QuorateError, match=r"--out north\.html"):
        reports.write(site_in(tmp_path).home, to=tmp_path / "north.csv")


@pytest.mark.filterwarnings("ignore:.*sent.jsonl` is damaged")
def test_a_page_says_that_the_list_of_messages_is_damaged(tmp_path):
    site = site_in(tmp_path)
    add(site)
    assert "incomplete" not in report(site, tmp_path)[0]
    sent = site.home / "sent.jsonl"
    sent.write_bytes(sent.read_bytes()[:-40])
    assert re.search(r"list of sent messages is incomplete: \S+ has 1 damaged line\.", report(site, tmp_path)[0])


def send(site, training, kind, *protection, **facts):
    site.note_sent(training.id, time=training.started, kind=kind, people=400, protection=protection, **facts)


def test_all_pages_say_that_encrypted_rows_were_sent(tmp_path):
    site = site_in(tmp_path)
    send(site, add(site, messages=0), "train", SECURE_AGGREGATION, ENCRYPTED_ROWS)
    for text in (
        report(site, tmp_path, training="readmission")[0],
        report(site, tmp_path, year=2026)[0],
        text_of(withdrawal.write(site.home, "2026-06-01", "", tmp_path / "withdrawn.html")),
    ):
        assert "this site's rows, encrypted" in text
        assert not re.search("were not sent|contains no rows|data stay|sends only", text)


def test_a_run_that_withheld_its_answers_has_learnt_and_revealed_nothing(tmp_path):
    site = site_in(tmp_path)
    send(site, add(site, recipe="", messages=0, state="failed"), "statistics", numbers={"withheld": 1.0})
    text, _ = report(site, tmp_path, training="readmission")
    assert "It has sent nothing that it learnt" in text
    assert not re.search("site learnt from|could read this site's updates|the last update", text)


def test_the_register_names_derivable_sums_and_messages_without_noise(tmp_path):
    site = site_in(tmp_path)
    training = add(site, messages=0)
    send(site, training, "train", SECURE_AGGREGATION, OWN_NOISE)
    send(site, training, "statistics", SECURE_AGGREGATION, content=DERIVABLE)
    text, _ = report(site, tmp_path, year=2026)
    assert "the sum of all sites; this site's own sums" in text
    assert "It does not cover 1 message without noise." in text


def test_the_report_does_not_vouch_for_custom_code(tmp_path):
    site = site_in(tmp_path)
    add(site, recipe='[task]\nname = "own.py:task"')
    assert "were not sent" not in report(site, tmp_path, training="readmission")[0]
