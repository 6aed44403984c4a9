"""Ready recipes and clusters are found by name, in a checkout and in an installed package."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.core import bundled
from quorate.core.errors import RecipeError

ROOT = Path(__file__).parents[2]


def test_recipes_and_clusters_are_found_by_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert bundled.recipes().keys() >= {"first_run", "federated/fed_avg"}
    assert bundled.file_or_ready("recipe", Path("first_run")) == ROOT / "recipes" / "first_run.toml"
    for name in ("federated/fed_avg", "federated/fed_avg.toml", Path("recipes/federated/fed_avg.toml")):
        assert bundled.file_or_ready("recipe", Path(name)) == ROOT / "recipes" / "federated" / "fed_avg.toml"
    assert bundled.file_or_ready("cluster", Path("mixed")) == ROOT / "clusters" / "mixed.toml"


@pytest.mark.parametrize(("name", "meant"), [("frist_run", "first_run"), ("fed_avg", "federated/fed_avg")])
def test_an_unknown_name_is_refused_with_a_suggestion(name, meant):
    with pytest.raises(RecipeError, match=f"there is no recipe `{name}`\nhint: did you mean `{meant}`"):
        bundled.file_or_ready("recipe", Path(name))


@pytest.mark.parametrize("what", ["recipe", "cluster"])
def test_a_file_with_a_similar_name_is_suggested(what, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("sites.toml").touch()
    with pytest.raises(RecipeError, match=r"did you mean `sites\.toml`"):
        bundled.file_or_ready(what, Path("site.toml"))


def test_a_missing_file_is_refused_without_a_list_of_all_recipes():
    with pytest.raises(RecipeError, match=r"there is no recipe `my/own\.toml`\nhint: give the path of a TOML file"):
        bundled.file_or_ready("recipe", Path("my/own.toml"))


@pytest.mark.integration
def test_a_built_package_holds_them(tmp_path, monkeypatch):
    checkout = tmp_path / "checkout"
    checkout.mkdir()
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, checkout)
    for name in ("recipes", "clusters", "examples"):
        shutil.copytree(ROOT / name, checkout / name, ignore=shutil.ignore_patterns("__pycache__"))
    (checkout / "quorate").mkdir()
    shutil.copy(ROOT / "quorate" / "__init__.py", checkout / "quorate")
    command = [sys.executable, "setup.py", "-q", "build_py", "--build-lib", str(tmp_path / "site")]
    subprocess.run(command, cwd=checkout, check=True, capture_output=True)
    monkeypatch.setattr(bundled, "_PACKAGE", tmp_path / "site" / "quorate")
    assert (
        bundled.file_or_ready("recipe", Path("first_run")) == tmp_path / "site/quorate/bundled/recipes/first_run.toml"
    )
    assert bundled.folder("examples").joinpath("own_task.py").is_file()
