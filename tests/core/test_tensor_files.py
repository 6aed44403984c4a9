"""Streamed files are those of the library safetensors."""

import pytest
import torch
from safetensors.torch import load_file, save

from quorate.core import tensor_files
from quorate.core.tensor_files import read_tensors, write_tensors


def test_a_file_has_the_bytes_that_safetensors_writes(tmp_path, monkeypatch):
    monkeypatch.setattr(tensor_files, "_PIECE", 16)
    tensors = {"b": torch.arange(35.0).view(5, 7), "ä": torch.tensor(2.0), "a": torch.arange(3), "c": torch.zeros(0)}
    write_tensors(tmp_path / "file", tensors, {"key": 'a "text"'})
    assert (tmp_path / "file").read_bytes() == save(tensors, {"key": 'a "text"'})


@pytest.mark.parametrize("dtype", [torch.bool, torch.uint8, torch.bfloat16, torch.float64, torch.complex64], ids=str)
def test_views_of_one_tensor_are_written(dtype, tmp_path):
    whole = torch.arange(12).view(3, 4).to(dtype)
    tensors = {"whole": whole, "transposed": whole.T, "one": whole[:1, 1], "expanded": whole[0, 1].expand(5)}
    write_tensors(tmp_path / "file", tensors)
    torch.testing.assert_close(load_file(tmp_path / "file"), tensors, rtol=0, atol=0)


def test_tensors_that_are_read_do_not_depend_on_the_file(tmp_path):
    (tmp_path / "file").write_bytes(save({"a": torch.ones(3), "b": torch.ones(0, 2)}, {"key": "text"}))
    tensors, metadata = read_tensors(tmp_path / "file")
    (tmp_path / "file").write_bytes(b"")
    assert (tensors["a"].add_(1).tolist(), tensors["b"].shape, metadata) == ([2, 2, 2], (0, 2), {"key": "text"})
