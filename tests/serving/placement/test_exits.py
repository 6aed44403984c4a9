"""Early exits are trained, written and read."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import save_file

from quorate.core.errors import DataError
from quorate.serving.placement import exits


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_an_exit_learns_classes_that_a_plane_separates(dtype):
    x = torch.randn(400, 6, generator=torch.Generator().manual_seed(1), dtype=dtype) * 30 + 100
    y = (x[:, 2] > x[:, 4]).long()
    head = exits.train(x[:300], y[:300], 2)
    assert float((head(x[300:]).argmax(1) == y[300:]).double().mean()) > 0.93


def test_pictures_are_averaged_over_equal_parts():
    x = torch.randn(2, 100, 9, 9)
    count = exits.width(x)
    assert count == 100 * 3 * 3
    assert torch.allclose(exits.features(x, count)[1, :9], x[1, 0].reshape(3, 3, 3, 3).mean(dim=(1, 3)).flatten())
    assert exits.width(torch.empty(1, 2000, 1, 1)) == 2000


def test_written_files_round_trip(tmp_path):
    head, x = exits.ExitHead(torch.randn(3, 4), torch.randn(3)), torch.randn(5, 4)
    path = tmp_path / exits.exit_file_name("layers.0/a b")
    exits.write(path, head)
    assert path.name == "exit-layers.0_a_b.safetensors"
    assert torch.equal(exits.read(path)(x), head(x))


def test_a_damaged_exit_is_refused(tmp_path):
    path = tmp_path / "exit-1.safetensors"
    with pytest.raises(DataError, match="is not a valid early exit"):
        exits.read(path)
    save_file({"weight": torch.zeros(3, 4), "bias": torch.zeros(2)}, path)
    with pytest.raises(DataError, match="its tensors don't fit"):
        exits.read(path)
