from __future__ import annotations

import pytest
import torch

from quorate.core.errors import QuorateWarning
from quorate.exchange.encoding import kernels


def test_kernels_that_cannot_be_built_are_given_up_with_one_warning(monkeypatch):
    def fail(*_):
        raise RuntimeError("Failed to find C compiler.\nPlease specify one")

    monkeypatch.setattr(pytest.importorskip("quorate.exchange.encoding.kernels.take"), "take", fail)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (8, 0))
    with pytest.warns(QuorateWarning, match=r"Failed to find C compiler") as warnings:
        assert [kernels._has_triton(torch.device("meta")) for _ in range(2)] == [False, False]
    assert len(warnings) == 1


def test_no_kernel_takes_more_entries_than_its_arguments_can_count():
    supported = [kernels.supports_tensor(torch.empty(each, device="meta")) for each in (1 << 30, (1 << 31) - 1)]
    assert supported == [True, False]
