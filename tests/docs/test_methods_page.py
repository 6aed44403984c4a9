"""The page of methods names every algorithmic component, and its recipes and benchmarks exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from quorate.core import registry

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "methods.md").read_text()
SECTIONS = dict(section.split("\n", 1) for section in PAGE.split("\n## ")[1:])
NOT_METHODS = ("tasks", "availability")
KINDS = {folder: kind for kind, folder in registry.KINDS.items() if folder not in NOT_METHODS}
HEADINGS = {
    "codecs": ("Compression", "Robust aggregation"),
    "sparse_collectives": ("Compression",),
    "topologies": ("Decentralised training",),
    "outer_optimizers": ("Federated and split learning",),
    "attacks": ("Robust aggregation",),
    **dict.fromkeys(("periods", "collectives", "learning_rates"), ("Data-parallel training",)),
}
"""The sections to search for kinds that share names, such as `ring`, with another kind."""


@pytest.mark.parametrize("folder", KINDS)
def test_every_component_is_named(folder):
    text = "".join(SECTIONS[heading] for heading in HEADINGS.get(folder, SECTIONS))
    names = registry.names(KINDS[folder]).keys() - registry.UNNAMED.keys()
    assert names
    assert sorted(name for name in names if f"`{name}`" not in text) == []


def test_the_recipes_exist():
    recipes = re.findall(r"`quorate (?:run|audit|attack) ([\w/]+)", PAGE)
    assert len(recipes) > 30
    assert [name for name in recipes if not (ROOT / "recipes" / f"{name}.toml").is_file()] == []


def test_the_benchmarks_exist():
    modules = re.findall(r"`python -m ([\w.]+)", PAGE)
    assert len(modules) > 5
    assert [name for name in modules if not (ROOT / f"{name.replace('.', '/')}.py").is_file()] == []


@pytest.mark.parametrize(
    "term",
    [
        *("proof of learning", "deep leakage", "DRACO", "NoPeek", "GaussianK", "DeDLOC", "ADPSGD", "AD-PSGD"),
        *("bounds on membership inference", "oblivious transfer", "garbled circuits"),
    ],
)
def test_a_method_is_found_by_the_name_in_its_paper(term):
    assert f"| **{term.lower()}**" in PAGE.lower()
