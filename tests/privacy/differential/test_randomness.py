from __future__ import annotations

import torch

from quorate.privacy.differential.randomness import keyed_stream, shuffle_entries


def test_a_shuffled_tensor_has_the_same_entries_in_an_order_that_follows_from_the_key():
    values = torch.arange(60.0).view(3, 20)
    one, again, other = (shuffle_entries(values, keyed_stream(key * 32)) for key in (b"a", b"a", b"b"))
    assert torch.equal(one, again)
    assert not torch.equal(one, other)
    assert torch.equal(one.reshape(-1).sort().values, values.reshape(-1))
