"""The headline figures of the README stand on the benchmark pages, perhaps with more digits."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SECTION = (ROOT / "README.md").read_text().partition("## Figures\n")[2].partition("\n## ")[0]
HEADLINES = re.findall(r"^- (.*(?:\n  .*)*)", SECTION, re.MULTILINE)
ROWS = (
    "seven, and one at a quarter of the speed: ratings",
    "median",
    "all 13 speed-ups, geometric mean",
)
"""For each headline, the names of the table rows that hold its figures."""


def test_the_readme_links_at_most_20_pages():
    assert len(set(re.findall(r"\]\((docs/[\w/-]+\.md)", (ROOT / "README.md").read_text()))) <= 20


def test_there_are_three_headlines():
    assert len(HEADLINES) == len(ROWS) == 3


@pytest.mark.parametrize(("headline", "rows"), list(zip(HEADLINES, ROWS, strict=False)), ids=ROWS)
def test_headline_figures_match_the_linked_benchmark_rows(headline, rows):
    (page,) = re.findall(r"\]\((docs/benchmarks/[\w-]+\.md)\)", headline)
    cells = " ".join(re.findall(rf"^\| (?:{rows}) (\|.*)", (ROOT / page).read_text(), re.MULTILINE))
    figures = re.findall(r"\*\*(.+?)\*\*", headline)
    assert figures
    for each in figures:
        number, decimals, unit = re.fullmatch(r"(\d+\.?(\d*))(.*)", each).groups()
        measured = re.findall(rf"\| (\d+\.?\d*){re.escape(unit)}[ ,]", cells)
        assert number in [f"{float(value):.{len(decimals)}f}" for value in measured]


def test_the_table_of_budgets_has_the_benchmarks_figures():
    page = (ROOT / "docs/benchmarks/slow-links.md").read_text()
    rows = re.findall(
        r"^\| ([\d,]+ bits), .*? \| ([\d.]+) \| (\d+ of \d+) \| ([\d.]+)",
        (ROOT / "README.md").read_text(),
        re.MULTILINE,
    )
    assert len(rows) >= 2
    for budget, ours, as_good, rival in rows:
        cells = rf"^\| {budget}, own rate \| ([\d.]+) \| [\d.]+ \| (\d+ of \d+) \| ([\d.]+) "
        assert re.findall(cells, page, re.MULTILINE) == [(ours, as_good, rival)]
