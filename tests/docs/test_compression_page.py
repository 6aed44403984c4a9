"""What `docs/compression.md` and the reference say of the codecs is so."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from quorate.core import registry
from quorate.core.messages import MessageProperties, size_in_bytes
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs.threshold import Threshold
from quorate.exchange.exchange import Exchange
from quorate.runs.recipe import recipe
from tests.tiny import randn

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "compression.md").read_text()
ROWS = {
    cells[0].strip("`"): cells
    for cells in ([cell.strip() for cell in row.split("|")[1:-1]] for row in PAGE.splitlines() if row.startswith("| `"))
    if len(cells) == 5
}
REFERENCE = (DOCS / "reference" / "recipes" / "codec.md").read_text()
BOUNDS = dict(re.findall(r"^## (\w+)\n(?:(?!## ).*\n)*?Bound of the error [^:]*: (.*)", REFERENCE, re.MULTILINE))
D = 1_000_000
UPDATE = randn(1, D)[0]
FORMULAS = {
    "(b + 3) / (b + 15)": 259 / 271,
    "0": 0.0,
    "1": 1.0,
    "1 - k / d": 1 - 0.001,
    "1 - 0.97 k / d": 1 - 0.97 * 0.001,
    "1 - 1 / d": 1 - 1 / D,
    "1 - 1 / b for blocks of b": 1 - 1 / 4096,
    "1 - 1 / b for blocks of b entries": 1 - 1 / 4096,
    "1 - 1 / block": 1 - 1 / 1024,
    "e / (1 + e)": 255 / (255 + 14**2),
    "1/8": 1 / 8,
    "half a step squared": 1023 * (0.5 / 127) ** 2,
    "(1/17)^2 for values with four significant bits": 1 / 17**2,
    "min(b / (4 s^2), sqrt(b) / s) for buckets of b entries": min(512 / (4 * 7**2), 512**0.5 / 7),
    "(sqrt(b) - 1) / 2 for blocks of b entries": (512**0.5 - 1) / 2,
    "1 - 1 / 768": 1 - 1 / 768,
    "infinity": float("inf"),
}
"""Bounds as the reference states them, for the default settings and D entries."""


def codec_of(name):
    part = registry.find("codec", name)
    return Threshold(3.0) if part is Threshold else part()


def test_every_codec_has_its_row():
    assert set(ROWS) == set(registry.names("codec")) - {"chain", "error_feedback"}


@pytest.mark.integration
@pytest.mark.parametrize("name", sorted(ROWS.keys() - {"adaptive"}))
def test_bytes_and_sums_are_as_the_table_says(name):
    _, sent, summed, unbiased, _ = ROWS[name]
    codec = codec_of(name)
    facts = codec.wire(MessageProperties())
    assert (facts.summable and facts.aligned) == (summed == "yes")
    assert codec.unbiased == (unbiased == "yes")
    if re.match(r"[\d.]+", sent):
        if Exchange(codec).runs_own_collective:
            count = size_in_bytes(codec.emits(UPDATE))
        else:
            head, side, _ = codec.encode(UPDATE.clone(), codec.init(UPDATE), StepContext(0, 0, 4, Rand(0)))
            count = size_in_bytes((head, *side))
        assert count / D == pytest.approx(float(sent), rel=0.05)


@pytest.mark.parametrize("name", sorted(ROWS.keys() - {"adaptive"}))
def test_bounds_are_as_the_reference_says(name):
    formula = re.split(r"[:;.]( |$)|, (?=[a-z]+ )", BOUNDS[name])[0]
    assert codec_of(name).bound(D) == pytest.approx(FORMULAS[formula], rel=1e-5)


def test_the_codecs_of_the_page_can_be_added_to_a_recipe(tmp_path):
    codecs = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)[0]
    others = '[program]\nname = "synchronous_sgd"\nsteps = 1\n[optimizer]\nname = "sgd"\nlr = 0.1\n'
    read = recipe.parse(others + codecs, "page", tmp_path)
    assert [table["name"] for table in read.tables["codec"]] == ["error_feedback", "sampled_k", "fp16"]
