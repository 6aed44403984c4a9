from __future__ import annotations

import errno
import io
import os
import pickle
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from quorate.loops.group.whole_saves import save_whole_files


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


@pytest.mark.parametrize("refused", ["any", "best.pt"])
def test_a_folder_that_cannot_rename_and_a_bind_mounted_file_get_the_new_version(tmp_path, monkeypatch, refused):
    def replace(source, target):
        if refused in ("any", os.path.basename(target)):
            raise OSError(errno.ENOSYS if refused == "any" else errno.EBUSY, "refused")
        os.rename(source, target)

    monkeypatch.setattr(os, "replace", replace)
    for version in (1, 2):
        torch.save(version, tmp_path / "best.pt")
        assert torch.load(tmp_path / "best.pt") == version
    assert os.listdir(tmp_path) == ["best.pt"]


def test_writers_of_one_file_need_room_for_one_more_copy(tmp_path):
    class Counting:
        def __reduce__(self):
            time.sleep(0.02)  # in which the others would begin
            return int, (len(list(tmp_path.glob(".*/*"))),)

    def save(_):
        torch.save(Counting(), tmp_path / "best.pt")
        return torch.load(tmp_path / "best.pt", weights_only=False)

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(save, range(8))) == [1] * 8
    assert os.listdir(tmp_path) == ["best.pt"]


def test_the_function_can_be_sent_to_a_pool_of_processes():
    assert pickle.loads(pickle.dumps(torch.save)) is torch.save
