from __future__ import annotations

import json
import shlex
import tomllib
from importlib import metadata
from pathlib import Path

import pytest

from quorate.core.extras import EXTRAS, NAME, install_command, package_install_command

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
DISTRIBUTIONS = {
    "mlflow": "mlflow-skinny",
    "dp_accounting": "dp-accounting",
    "grpc": "grpcio",
    "prometheus_client": "prometheus-client",
}


@pytest.mark.parametrize("package", EXTRAS)
def test_an_extra_installs_the_package_for_which_it_is_named(package):
    needed = PROJECT["optional-dependencies"][EXTRAS[package]]
    assert any(each.startswith(f"{DISTRIBUTIONS.get(package, package)}>") for each in needed)
    assert package_install_command(package).endswith(install_command(EXTRAS[package]))


def test_other_packages_are_installed_by_their_names():
    assert package_install_command("pandas") == "pip install pandas"


@pytest.fixture
def installed_from(tmp_path, monkeypatch):
    """Replace this installation's metadata by those of a checkout and of an installation with the given record."""

    def install(record):
        folders = [tmp_path / "quorate_ml.egg-info", tmp_path / "quorate_ml-1.dist-info"]
        for each in folders:
            each.mkdir()
        if record is not None:
            (folders[1] / "direct_url.json").write_text(record if isinstance(record, str) else json.dumps(record))
        found = {PROJECT["name"]: [metadata.Distribution.at(each) for each in folders]}
        monkeypatch.setattr(metadata, "distributions", lambda name: found[name])

    return install


@pytest.mark.parametrize(
    ("name", "info", "options"),
    [
        ("clone", {"dir_info": {"editable": True}}, ["-e"]),
        ("Zo\u00eb's $HOME 100%", {"dir_info": {}}, []),
        ("quorate_ml-1+cpu-py3-none-any.whl", {"archive_info": {}}, []),
    ],
)
def test_a_local_source_is_named_by_its_path_and_quoted_for_the_shell(installed_from, tmp_path, name, info, options):
    (tmp_path / name).touch()
    installed_from({"url": (tmp_path / name).as_uri(), **info})
    assert shlex.split(install_command("onnx")) == ["pip", "install", *options, f"{tmp_path / name}[onnx]"]


GIT = {"vcs_info": {"vcs": "git", "commit_id": "12ab", "requested_revision": "main"}}


@pytest.mark.parametrize(
    ("record", "url"),
    [
        ({"url": "https://example.org/q.git", **GIT}, "git+https://example.org/q.git@12ab"),
        ({"url": "file:///", **GIT}, "git+file://localhost/@12ab"),
        ({"url": "ssh://git@example.org:22/q.git", **GIT}, "git+ssh://git@example.org:22/q.git@12ab"),
        ({"url": "https://me:se@cret@example.org/q.git", **GIT}, "git+https://example.org/q.git@12ab"),
        ({"url": "https://git@me:secret@example.org/q.git", **GIT}, "git+https://example.org/q.git@12ab"),
        ({"url": "https://secret@example.org/q.whl?token=secret"}, "https://example.org/q.whl"),
        ({"url": "https://example.org/q.zip", "subdirectory": "a"}, "https://example.org/q.zip#subdirectory=a"),
    ],
)
def test_a_url_is_named_with_its_commit_and_without_credentials(installed_from, record, url):
    installed_from(record)
    assert install_command("onnx") == f"pip install '{NAME}[onnx] @ {url}'"


@pytest.mark.parametrize("record", [None, "{", {}, {"url": "file:///removed/since/then", "dir_info": {}}])
def test_without_a_known_source_the_command_is_that_for_a_clone(installed_from, record):
    installed_from(record)
    assert install_command("onnx") == "pip install '.[onnx]'  # in a clone of Quorate"
