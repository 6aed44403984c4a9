from __future__ import annotations

import io
import os

import pytest
import torch

from quorate.loops.group._whole_saves import save_whole_files


@pytest.fixture(autouse=True)
def replaced_save(monkeypatch):
    monkeypatch.setattr(torch, "save", torch.serialization.save)
    save_whole_files()


def test_a_file_can_be_loaded_while_it_is_written_again(tmp_path):
    class Loading:
        def __reduce__(self):
            return int, (torch.load(tmp_path / "best.pt").item() + 1,)

    torch.save(torch.tensor(4), tmp_path / "best.pt")
    torch.save(Loading(), f=str(tmp_path / "best.pt"))
    assert torch.load(tmp_path / "best.pt", weights_only=False) == 5
    assert os.listdir(tmp_path) == ["best.pt"]


def test_links_modes_buffers_and_errors_are_as_in_pytorch(tmp_path):
    (tmp_path / "target").touch(0o600)
    (tmp_path / "link").symlink_to("target")
    torch.save([1], tmp_path / "link")
    assert torch.load(tmp_path / "target") == [1]
    assert (tmp_path / "target").stat().st_mode & 0o777 == 0o600
    buffer = io.BytesIO()
    torch.save([2], buffer)
    assert torch.load(io.BytesIO(buffer.getvalue())) == [2]
    with pytest.raises(RuntimeError, match="does not exist"):
        torch.save([3], tmp_path / "missing" / "file")
