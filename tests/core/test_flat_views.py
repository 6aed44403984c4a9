"""Which vectors lose precision when values are written to them."""

import torch

from quorate.core.flat_views import FlatView, is_narrow


def test_a_tensor_is_narrow_below_32_bits():
    dtypes = (torch.bfloat16, torch.float16, torch.float32, torch.float64)
    assert [is_narrow(torch.zeros(2, dtype=each)) for each in dtypes] == [True, True, False, False]


def test_a_real_view_is_narrow_if_some_of_its_tensors_are():
    for dtype in (torch.float32, torch.complex64):
        view = FlatView(torch.zeros(2, dtype=dtype))
        assert not is_narrow(view)
        view.has_narrow_entries = True
        assert is_narrow(view) == (dtype == torch.float32)
