from __future__ import annotations

import pytest
import torch

from quorate.core.errors import RunError
from tests.privacy.private_prediction.servers import Servers, numbers


def test_shares_add_up_to_what_was_dealt_in_the_same_order():
    value, bits = numbers(5, 3, largest=2**62), numbers(7, largest=2**30).to(torch.int32)
    masks = []

    def deal(dealer):
        dealer.share(value)
        masks.append(dealer.mask((4,)))
        dealer.share_bits(bits)

    servers = Servers(deal)
    first, second = [
        (holder.take((5, 3)), holder.mask((4,)), holder.take((7,), torch.int32)) for holder in servers.holders
    ]
    assert torch.equal(first[0] + second[0], value)
    assert torch.equal(first[1] + second[1], masks[0])
    assert torch.equal(first[2] ^ second[2], bits)


def test_a_server_that_needs_more_than_was_dealt_says_so():
    with pytest.raises(RunError, match="has sent fewer shares than this server needs"):
        Servers(lambda dealer: dealer.share(torch.zeros(2, dtype=torch.int64))).holders[1].take((3,))
