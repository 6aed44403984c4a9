"""No built-in task reads data past the gate. A new task fails here until it has an entry in `SETTINGS`."""

import ast
from pathlib import Path

import pytest
import torch

import quorate
from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.tasks.columns.guard import guard_data
from quorate.tasks.data_gate import DataGate, DataRefused, DataRules
from quorate.tasks.models.pretrained import pretrained_options
from tests.tasks.data_gate.sites import load
from tests.tasks.data_gate.task_files import SETTINGS, write_task_files

ROOT = Path(quorate.__file__).parent
WITHOUT_FILES = {"breast_cancer", "digits", "digits_cnn", "script"}
"""Their data come with scikit-learn, or from the user's own code."""
BY_COLUMNS = {"table", "vertical_table"}
WITHOUT_TABLES = {"cifar10", "images", "language_model", "mnist", "shakespeare", "text", "tiny_gpt"}


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    return write_task_files(tmp_path_factory.mktemp("data"))


def test_every_task_is_covered():
    assert set(registry.names("task")) == SETTINGS.keys() | WITHOUT_FILES | {"streamed_clicks"}


def test_streamed_files_are_refused_at_a_site(data):
    with guard_data(DataRules(data)), pytest.raises(RecipeError, match="is not for federations"):
        load(data, {"name": "streamed_clicks", "file": "ward.csv"})


@pytest.mark.slow
@pytest.mark.parametrize("name", SETTINGS)
def test_each_file_is_recorded_or_refused_without_the_audit_hook(data, monkeypatch, name):
    monkeypatch.setattr(DataGate, "_check_open", lambda self, path: None)
    settings, files, people = SETTINGS[name]
    settings = {"name": name, **settings}
    with guard_data(DataRules(data, files=tuple(files))) as gate:
        train = load(data, settings).train
        assert gate.count_people(train) == people
    assert sorted(gate.files) == sorted(str(data / each) for each in files)
    outside = load(data, settings).train
    assert torch.equal(train.x, outside.x)
    assert torch.equal(train.y, outside.y)
    assert outside.origins is None
    for file in files:
        others = ("nothing", *(each for each in files if each != file))
        with guard_data(DataRules(data, files=others)), pytest.raises(DataRefused, match=r"^`files`"):
            len(load(data, settings).train)


@pytest.mark.integration
@pytest.mark.parametrize("name", SETTINGS)
def test_a_task_honours_rules_on_columns_or_is_refused(data, name):
    settings = {"name": name, **SETTINGS[name][0]}
    with guard_data(DataRules(data, never=("hiv",))) as gate:
        if name in BY_COLUMNS | WITHOUT_TABLES:
            assert len(load(data, settings).train)
            assert gate.withheld == (("hiv",) if name in BY_COLUMNS else ())
        else:
            with pytest.raises(DataRefused, match=r"^`never`"):
                load(data, settings)


def _list_calls(folder, word=""):
    for path in sorted(folder.rglob("*.py")):
        text = path.read_text()
        for node in ast.walk(ast.parse(text if word in text else "")):
            if isinstance(node, ast.Call):
                yield (
                    path.relative_to(folder).as_posix(),
                    getattr(node.func, "attr", getattr(node.func, "id", "")),
                    node,
                )


@pytest.mark.slow
def test_only_known_places_open_files_or_list_folders():
    reading = {"open", "read_bytes", "glob", "rglob", "iterdir", "listdir", "scandir", "walk", "load_file", "safe_open"}
    reading |= {"read_csv", "read_parquet", "read_excel", "read_json", "scan_csv", "scan_parquet", "load_workbook"}
    reading |= {"loadtxt", "fromfile", "memmap", "load_dataset", "from_pretrained"}
    found = {
        file
        for file, name, node in _list_calls(ROOT / "tasks")
        if name in reading or (name == "read_text" and isinstance(node.func, ast.Attribute))
    }
    assert {each for each in found if not each.startswith("data_gate/")} == {
        "data/background_loading.py",  # the source of the main script
        "readers/__init__.py",  # `open_file`, which asks the gate
        "readers/sniffing.py",  # for the gate itself
        *(
            "readers/npz.py",
            "columns/delimited.py",
            "columns/files.py",
            "columns/workbook_process.py",
            "columns/sheet_markup.py",
            "streaming/parsing.py",
        ),  # after `open_file`
        *("columns/tables.py", "data/labelled_files.py", "vision/decoding.py"),  # ask the gate for each file
        "language/documents.py",  # likewise
        *("models/pretrained.py", "language/pretrained_blocks.py"),  # inside `loading`, which asks the gate
        *("models/base_model.py", "models/digests.py"),  # likewise
        *("columns/site_files.py", "digits.py", "script.py", "models/identity.py"),  # read none of a site's data
    }


@pytest.mark.integration
def test_no_model_may_bring_its_own_code():
    calls = [
        (file, node)
        for file, name, node in _list_calls(ROOT, "pretrained")
        if name in ("from_pretrained", "from_config")
    ]
    assert calls
    assert pretrained_options("a/model") == {"trust_remote_code": False}  # and the revision, if a run has stored one
    for file, node in calls:
        needed = "**pretrained_options(" if node.func.attr == "from_pretrained" else "trust_remote_code=False"
        assert needed in ast.unparse(node), file
