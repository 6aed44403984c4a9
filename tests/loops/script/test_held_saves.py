from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from quorate.loops.script._held_saves import HeldSaves


@pytest.fixture
def held(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(torch, "save", torch.save)
    torch.save("before", "best.pt")
    held = HeldSaves()
    held.begin()
    yield held
    held.end(keeps=False)


def load_elsewhere(path):
    """Read a file as another process would."""
    with ThreadPoolExecutor() as pool:
        return pool.submit(torch.load, path).result()


@pytest.mark.parametrize(("keeps", "expected"), [(True, "second"), (False, "before")])
def test_only_the_last_version_replaces_a_file(held, tmp_path, keeps, expected):
    for each in ("first", "second"):
        torch.save(each, "best.pt")
        assert load_elsewhere("best.pt") == "before"
    torch.save("new", "other.pt")
    assert load_elsewhere("other.pt") == "new"
    assert len(held.end(keeps)) == (not keeps)
    assert load_elsewhere("best.pt") == expected
    assert sorted(each.name for each in tmp_path.iterdir()) == ["best.pt", "other.pt"]


@pytest.mark.parametrize("copy", [shutil.copyfile, shutil.move, lambda a, b: torch.save(torch.load(a), b)])
def test_a_script_that_uses_its_file_gets_what_it_has_saved(held, copy):
    torch.save("first", "best.pt")
    copy("best.pt", "copy.pt")
    assert load_elsewhere("copy.pt") == "first"
