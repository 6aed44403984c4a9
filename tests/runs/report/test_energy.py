from __future__ import annotations

import json

import pytest

from quorate.core.units import NOTHING
from quorate.runs.report.energy import TITLES, cells, table
from quorate.runs.report.page import write_report
from quorate.runs.report.run_record import load
from tests.runs.report.runs import write_run


def record(folder, joules, source="modelled"):
    path = write_run(folder, steps=5) / "run.json"
    facts = json.loads(path.read_text())
    energy = {"joules": joules, "machine_joules": joules - 1, "network_joules": 1.0, "money": None, "grams": 0.02}
    facts["result"]["energy"] = energy | {"source": source}
    path.write_text(json.dumps(facts))
    return load(folder)


def test_run_with_the_lowest_energy_is_marked(tmp_path):
    rows = cells([record(tmp_path / "much", 2500.0), record(tmp_path / "little", 100.0)])
    much, little = (dict(zip(TITLES, row, strict=True)) for row in rows)
    assert [(row["energy"].text, row["energy"].best) for row in (much, little)] == [("2.50 kJ", False), ("100 J", True)]
    assert (much["CO2"].text, much["money"].text, much["source"].text) == ("20.0 mg", NOTHING, "modelled")


def test_money_of_different_currencies_is_not_compared(tmp_path):
    for name, money in (("a", {"money": 0.5, "currency": "EUR"}), ("b", {"money": 5e-6, "currency": "USD"})):
        record(tmp_path / name, 2500.0)
        path = tmp_path / name / "run.json"
        facts = json.loads(path.read_text())
        facts["result"]["energy"] |= money
        path.write_text(json.dumps(facts))
    rows = cells([load(tmp_path / "a"), load(tmp_path / "b")])
    shown = [dict(zip(TITLES, row, strict=True))["money"] for row in rows]
    assert [(cell.text, cell.best) for cell in shown] == [("0.50 EUR", False), ("< 0.01 USD", False)]


def test_measured_energy_is_not_ranked_beside_modelled(tmp_path):
    rows = cells([record(tmp_path / "a", 2500.0), record(tmp_path / "b", 100.0, "measured")])
    assert [row[-1].text for row in rows] == ["modelled", "measured"]
    assert not any(cell.best for row in rows for cell in row)


def test_runs_of_older_versions_have_dashes_or_no_table(tmp_path):
    old, new = load(write_run(tmp_path / "old")), record(tmp_path / "new", 5.0)
    assert [cell.text for cell in cells([old, new])[0]] == ["old", *[NOTHING] * 6]
    assert table([old, old]) is None


@pytest.mark.integration
def test_the_report_of_a_run_shows_its_energy(tmp_path):
    record(tmp_path / "run", 2500.0)
    page = write_report([tmp_path / "run"], tmp_path / "report.html").read_text()
    assert "<h2>Energy</h2>" in page
    assert "<td>2.50 kJ</td>" in page
