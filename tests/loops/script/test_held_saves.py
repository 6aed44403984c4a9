from __future__ import annotations

import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from quorate.core.errors import QuorateWarning
from quorate.loops.script.held_saves import HeldSaves
from quorate.loops.script_warnings import warn_in_script


@pytest.fixture
def held(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    torch.save("before", "best.pt")
    held = HeldSaves(warn_in_script, print)
    held.begin()
    yield held
    held.end(keeps=False)


def load_elsewhere(path):
    """Read a file as another process would."""
    with ThreadPoolExecutor() as pool:
        return pool.submit(torch.load, path).result()


def save_to_file_object(value, path):
    with Path(path).open("wb") as file:
        torch.save(value, file)


def save_and_rename(value, path):
    torch.save(value, "other.pt")
    os.replace("other.pt", path)


def save_and_copy(value, path):
    torch.save(value, "other.pt")
    shutil.copyfile("other.pt", path)


@pytest.mark.parametrize("save", [lambda *both: torch.save(*both), save_to_file_object, save_and_rename, save_and_copy])
@pytest.mark.parametrize(("keeps", "expected"), [(True, "second"), (False, "before")])
def test_only_the_last_version_replaces_a_file(held, tmp_path, save, keeps, expected):
    for each in ("first", "second"):
        save(each, "best.pt")
        assert load_elsewhere("best.pt") == "before"
    torch.save("new", "other.pt")
    assert load_elsewhere("other.pt") == "new"
    assert len(held.end(keeps)) == (not keeps)
    assert load_elsewhere("best.pt") == expected
    assert sorted(each.name for each in tmp_path.iterdir()) == ["best.pt", "other.pt"]


@pytest.mark.parametrize(
    "copy",
    [
        shutil.copyfile,
        lambda a, b: torch.save(torch.load(a), b),
        lambda a, b: torch.save(torch.load(a, mmap=True), b),
        lambda a, b: Path(b).write_bytes(Path(a).read_bytes()),
    ],
)
def test_a_script_reads_what_it_has_saved_while_the_file_stays(held, copy):
    torch.save(torch.ones(3), "best.pt")
    copy("best.pt", "copy.pt")
    assert load_elsewhere("copy.pt").tolist() == [1, 1, 1]
    assert load_elsewhere("best.pt") == "before"


def test_safetensors_are_held_and_read_back(held):
    save_file({"weight": torch.ones(2)}, "best.pt")
    assert load_file("best.pt")["weight"].tolist() == [1, 1]
    assert load_elsewhere("best.pt") == "before"
    held.end(keeps=True)
    assert load_file("best.pt")["weight"].tolist() == [1, 1]


def test_moving_a_held_file_moves_its_new_version_with_a_warning(held):
    torch.save("first", "best.pt")
    with pytest.warns(QuorateWarning, match="moves `best.pt`"):
        shutil.move("best.pt", "copy.pt")
    assert load_elsewhere("copy.pt") == "first"


def test_deleting_an_earlier_file_gets_a_warning_and_deleting_a_new_one_none(held):
    torch.save("first", "new.pt")
    os.remove("new.pt")
    with pytest.warns(QuorateWarning, match="deletes `best.pt`"):
        os.remove("best.pt")
