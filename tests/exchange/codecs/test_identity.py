from __future__ import annotations

import torch

from quorate.core.messages import MessageProperties
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs.identity import Identity


def test_identity_copies_nothing_and_keeps_message_properties():
    x, at = torch.arange(3.0), StepContext(0, 0, 1, Rand(0))
    head, side, state = Identity().encode(x, {}, at)
    assert head is x
    assert (side, state) == ((), {})
    assert Identity().decode(head, side, torch.zeros(3), at) is x
    assert Identity().wire(MessageProperties(noisy=True)) == MessageProperties(noisy=True)
