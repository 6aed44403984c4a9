from __future__ import annotations

import pytest

from quorate.analyses.leakage_report import TITLES, Leakage, build_table_cells, notes
from quorate.core.units import NOTHING
from quorate.runs.report.page import write_report
from quorate.runs.report.run_record import load
from tests.runs.report.runs import write_run


def finding(party, target, measure, value, chance, leaks=True):
    return {"party": party, "target": target, "measure": measure, "value": value, "chance": chance, "leaks": leaks}


IMAGE = finding("server", "an image of a client", "PSNR, dB", 46.35, 17.4)
EASY = finding("another client", "an image of 10 clients", "PSNR, dB", 50.0, 40.0)
LABELS = finding("server", "labels of a client", "correct labels, %", 100.0, 20.0)
MEMBER = finding("server", "membership in a client's data", "AUC", 0.51, 0.5, leaks=False)
RATE = finding("server", "membership in a client's data", "TPR at 1 % FPR", 0.9, 0.01)


def test_the_best_attack_is_the_one_furthest_above_guessing():
    found = Leakage.from_findings([EASY, IMAGE, LABELS, RATE, MEMBER])
    assert (found.samples, found.membership) == (IMAGE, MEMBER)
    assert Leakage.from_findings([LABELS]).samples == LABELS
    assert Leakage.from_findings([]) == Leakage()


@pytest.mark.integration
def test_a_run_that_was_not_audited_has_dashes_and_a_reason(tmp_path):
    folders = [write_run(tmp_path / name) for name in ("a", "b")]
    records, found = (
        [load(each) for each in folders],
        [Leakage.from_findings([IMAGE, MEMBER]), Leakage(refused="no <audit>")],
    )
    first, second = build_table_cells(records, found)
    assert [cell.text for cell in first] == ["a", "46.4 dB", "17.4 dB", "server", "0.51", "0.5"]
    assert [title for title, cell in zip(TITLES, first, strict=True) if cell.best] == ["recovered"]
    assert [cell.text for cell in second] == ["b", *[NOTHING] * 5]
    assert notes(records, found) == ["b was not audited: no <audit>"]
    page = write_report(folders, tmp_path / "page.html", leaks=found).read_text()
    assert '<td class="leak">46.4 dB</td>' in page
    assert "b was not audited: no &lt;audit&gt;." in page
