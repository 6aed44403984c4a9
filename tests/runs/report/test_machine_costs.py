from __future__ import annotations

import json

from quorate.core.units import NOTHING
from quorate.runs.report.machine_costs import TITLES, cells, table
from quorate.runs.report.run_record import load
from tests.runs.report.runs import write_run

WORKER = {"machines": 8, "sent_bytes": 3e6, "received_bytes": 1e6, "computing_seconds": 2.0, "samples": 640.0}


def record(folder, **costs):
    path = write_run(folder, steps=5) / "run.json"
    facts = json.loads(path.read_text())
    facts["result"]["costs"] = costs
    path.write_text(json.dumps(facts))
    return load(folder)


def test_lowest_client_cost_is_marked(tmp_path):
    whole = record(tmp_path / "whole", worker=WORKER | {"parameter_bytes": 4000}, server=None)
    part = record(tmp_path / "part", worker=WORKER | {"samples": 20.0, "parameter_bytes": 40}, server={"samples": 5000})
    rows = [dict(zip(TITLES, row, strict=True)) for row in cells([whole, part])]
    assert [(row["samples"].text, row["samples"].best) for row in rows] == [("640", False), ("20", True)]
    assert [(row["memory"].text, row["memory"].best) for row in rows] == [("4.00 kB", False), ("40 B", True)]
    assert {(row["up"].text, row["up"].best) for row in rows} == {("3.00 MB", False)}
    assert {row["server computes"].text for row in rows} == {NOTHING}


def test_runs_of_older_versions_have_dashes_or_no_table(tmp_path):
    old, new = load(write_run(tmp_path / "old")), record(tmp_path / "new", worker=WORKER, server=None)
    assert [cell.text for cell in cells([old, new])[0]] == ["old", *[NOTHING] * 6]
    assert table([old, old]) is None
