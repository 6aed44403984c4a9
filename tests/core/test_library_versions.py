import runpy
import tomllib
from types import SimpleNamespace

import pytest

from quorate.core import library_versions as versions
from quorate.core.errors import QuorateError, RecipeError
from quorate.core.extras import require
from tests.packaging.lowest import ROOT, lowest_versions


@pytest.mark.parametrize(
    ("installed", "expected"),
    [
        ("2.7.1+cu126", True),
        ("2", True),
        ("2.8", False),
        ("2.8.0a0+nv25.06", False),
        ("2.10.dev0", False),
        (None, False),
    ],
)
def test_versions_are_compared_by_their_release_numbers(monkeypatch, installed, expected):
    monkeypatch.setattr(versions, "find_version", lambda _: installed)
    assert versions.is_older("torch", "2.8.0") is expected


def test_the_bounds_that_are_checked_at_use_are_the_declared_ones():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    optional = [each for extra in project["optional-dependencies"].values() for each in extra]
    assert versions.OLDEST.items() <= lowest_versions(project["dependencies"] + optional).items()


def test_a_feature_may_accept_an_older_version_than_its_extra(monkeypatch):
    monkeypatch.setattr(versions, "find_version", {"transformers": "4.57.1"}.get)
    require("trainers", "transformers", version="4.50")
    with pytest.raises(RecipeError) as error:
        require("models", "transformers")
    assert error.value.problem == "models need transformers 5.7 or later, but 4.57.1 is installed"
    assert error.value.hint == "pip install 'transformers>=5.7'"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("file", "library"),
    [
        ("core/torch_internals.py", "torch"),
        ("integrations/lightning.py", "lightning"),
        ("integrations/transformers.py", "transformers"),
        ("integrations/transformers.py", "accelerate"),
        ("tasks/columns/__init__.py", "polars"),
    ],
)
def test_importing_a_module_names_the_version_that_it_needs(monkeypatch, file, library):
    monkeypatch.setattr(versions, "find_version", {library: "0.1"}.get)
    with pytest.raises(RecipeError, match=rf"need {library} [\d.]+ or later, but 0.1 is installed"):
        runpy.run_path(str(ROOT / "quorate" / file))


def test_a_missing_private_attribute_is_named_with_the_version_of_its_library():
    owner = SimpleNamespace(_loop=SimpleNamespace(_known=None))
    versions.require_attributes("torch", owner, "_loop._known")
    with pytest.raises(QuorateError, match=r"`SimpleNamespace._loop._gone`, which torch \d\S+ does not have"):
        versions.require_attributes("torch", owner, "_loop._known", "_loop._gone")
