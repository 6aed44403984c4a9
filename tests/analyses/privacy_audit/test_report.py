"""The table and the page of a privacy audit."""

from __future__ import annotations

import base64
from dataclasses import replace
from io import BytesIO, StringIO

import numpy as np
import pytest
from rich.console import Console

from quorate.analyses.privacy_audit.report import Column, _png_data_url, conclusion, table, verdict, write
from tests.analyses.privacy_audit.sample_findings import FACTS, FOUND

HIDDEN = FOUND | {"target": "an image of 20 clients", "value": 10.2, "low": 9.4, "high": 11.0, "leaks": False}
COLUMNS = [
    Column("this recipe", [FOUND, FOUND | {"attack": "DLG", "value": 9.0}], FACTS),
    Column("changed", [HIDDEN], FACTS),
]


def shown(columns):
    text = StringIO()
    Console(file=text, width=80).print(table(columns))
    return [" ".join(line.split()) for line in text.getvalue().splitlines() if line.strip()]


def test_table_shows_the_best_attack_before_and_after_the_changes():
    _, _, *lines = shown(COLUMNS)
    assert lines == ["server", "an image of a client 96 dB 10 dB 17 dB", "closed form [62, 130] [9.4, 11]"]


def test_the_verdict_names_what_is_learnt():
    assert verdict(COLUMNS[0]) == "server learns an image of a client"
    assert verdict(COLUMNS[1]) == "no attack was better than guessing; stronger ones may exist"


def test_the_conclusion_says_what_to_change_and_what_it_costs():
    advice = "[privacy]\n# why\nclip = 1.0\n\n[secure_aggregation]\nname = 'pairwise'"
    worse = replace(COLUMNS[1], facts=FACTS | {"accuracy": 0.88})
    assert conclusion([COLUMNS[0], worse], advice) == (
        "This recipe reveals training data: server learns an image of a client. Apply the changes to [privacy] and"
        " [secure_aggregation] below: then, no attack is better than guessing. They cost accuracy: 0.8800 instead of"
        " 0.9000."
    )
    assert conclusion(COLUMNS[:1], advice).endswith("`--compare` shows how much they help, and what they cost.")
    assert conclusion(COLUMNS[1:], advice).startswith("Nothing needs to be changed")


@pytest.mark.integration
def test_user_text_is_html_escaped(tmp_path):
    samples = {"rows": [[{"<b>name": "<script>alert(1)"}, {"<b>name": "<i>"}]]}
    columns = [Column("this recipe", [FOUND | {"samples": samples}], FACTS, toml="<script>alert(2)")]
    page = write("<script>alert(3)", columns, "<script>alert(4)", ["<script>alert(5)"], tmp_path / "a.html").read_text()
    assert "<script>alert" not in page
    assert page.count("&lt;script&gt;alert") >= 5
    assert "<b>name" not in page


@pytest.mark.integration
@pytest.mark.parametrize("leaks", [True, False])
def test_cells_are_marked_as_leaks_only_if_better_than_chance(tmp_path, leaks):
    row = {"age": "51", "country": "Peru", "sex": "f"}
    samples = {"rows": [[row, row | {"sex": "m"}]], "frequent": {"age": "37", "country": "Peru", "sex": "m"}}
    found = FOUND | {"samples": samples, "leaks": leaks}
    page = write("audit", [Column("this recipe", [found], FACTS)], "", [], tmp_path / "a.html").read_text()
    assert f'<td class="{"leak" if leaks else "right"}">51</td>' in page
    assert '<td class="right">Peru</td><td class="wrong">m</td>' in page
    assert ('<td class="leak">' in page) == leaks


def test_the_attack_that_leaks_is_shown_with_the_number_of_exact_samples():
    weaker = FOUND | {"value": 97.0, "leaks": False, "attack": "DLG"}
    lines = shown([Column("this recipe", [FOUND | {"exact": 1, "trials": 6}, weaker], FACTS)])
    assert lines[-1] == "closed form, 1 of 6 exact [62, 130]"


def test_limits_of_differential_privacy_stand_below_what_was_measured():
    found = FOUND | {"measure": "AUC", "value": 0.6, "low": 0.5, "high": 0.7, "chance": 0.5, "limit": 0.75}
    assert shown([Column("this recipe", [found], FACTS)])[-1] == "differential privacy allows at most 0.75"


def test_bounds_are_drawn_with_their_conditions(tmp_path):
    each = {"name": "<i>gap", "kind": "lower bound", "value": 0.6, "low": 0.6, "high": 0.6, "condition": "<b>always"}
    page = write(
        "audit", [Column("this recipe", [FOUND], FACTS, bounds=[each])], "", [], tmp_path / "a.html"
    ).read_text()
    assert "&lt;i&gt;gap: &lt;b&gt;always" in page
    assert "<i>gap" not in page
    assert "no upper bound below 1 is known" in page
    assert page.count('class="plot"') == 1


@pytest.mark.parametrize("channels", [1, 3])
def test_pictures_are_png_files(channels):
    image = pytest.importorskip("PIL.Image")
    pixels = np.arange(channels * 6, dtype=np.uint8).reshape(channels, 2, 3)
    url = _png_data_url(base64.b64encode(pixels.tobytes()).decode(), pixels.shape)
    opened = np.asarray(image.open(BytesIO(base64.b64decode(url.removeprefix("data:image/png;base64,")))))
    assert np.array_equal(opened.reshape(2, 3, channels), pixels.transpose(1, 2, 0))
