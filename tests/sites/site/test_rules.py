"""The rules of a site: strict, and safe where nothing is said."""

from __future__ import annotations

import pytest

from quorate.core.errors import QuorateError
from quorate.sites.home.rules import load


def written(folder, text):
    (folder / "rules.toml").write_text(text)
    return folder / "rules.toml"


def test_default_rules_are_restrictive(tmp_path):
    rules = load(written(tmp_path, 'tasks = ["table"]\n'))
    assert (rules.approve, rules.secure_aggregation, rules.min_sites, rules.min_people) == ("ask", True, 3, 10)
    assert rules.code == ()


def test_quantities_hours_and_days_are_read_in_common_notations(tmp_path):
    text = 'tasks = ["table"]\nline = "2 Mbit/s"\nhours = "20:00-06:00"\nuntil = 2027-06-30\ncpu = 0.5\n'
    rules = load(written(tmp_path, text))
    assert (rules.line, rules.cpu, str(rules.until)) == (250_000, 0.5, "2027-06-30")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "allows no task"),
        ("tasks = []", "allows no task"),
        ('tasks = ["table"]\nmin_poeple = 20', "unknown rule `min_poeple`"),
        ('tasks = ["table"]\nmin_people = 3', "`min_people`: input should be greater than or equal to 10, got 3"),
        ('tasks = ["table"]\nmin_sites = 1', "`min_sites`"),
        ('tasks = ["table"]\napprove = "yes"', "`approve`"),
        ('tasks = ["table"]\nhours = "late"', "two times of day"),
        ('tasks = ["table"]\ncode = ["abc"]', "`code`"),
        ('tasks = "table', "not valid TOML"),
        ('tasks = "table"', "`tasks`"),
        (
            'tasks = ["table"]\n[report]\nofficier = "Jane"',
            "unknown rule `report.officier`\nhint: did you mean `officer`?",
        ),
        ('tasks = ["table"]\n[report]\nofficer = 3', "`report.officer`: input should be a valid string, got 3"),
    ],
)
def test_invalid_rules_are_refused(tmp_path, text, message):
    with pytest.raises(QuorateError, match=r".") as error:
        load(written(tmp_path, text))
    assert message in str(error.value)


def test_a_missing_file_says_how_to_begin(tmp_path):
    with pytest.raises(QuorateError, match=r'tasks = \["table"\]'):
        load(tmp_path / "rules.toml")


def test_report_statements_are_read_from_the_rules(tmp_path):
    text = 'tasks = ["table"]\n[report]\norganisation = "St. Mary"\nkeep = "models: 10 years"\n'
    assert load(written(tmp_path, text)).report.organisation == "St. Mary"
