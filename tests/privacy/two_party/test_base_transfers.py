from __future__ import annotations

import numpy as np
import pytest

from quorate.core.errors import RunError
from quorate.privacy.private_prediction.shares import Stream
from quorate.privacy.two_party.base_transfers import receive_keys, send_keys
from tests.privacy.private_prediction.servers import key
from tests.privacy.two_party.parties import Parties

CHOICES = np.array([0, 1, 1, 0, 1, 0, 0, 1])


def test_the_receiver_gets_the_chosen_key_of_each_pair():
    both = Parties()
    pairs, keys = both.run(
        send_keys(both.client, Stream(key("sender")), 8), receive_keys(both.owner, Stream(key("receiver")), CHOICES)
    )
    assert keys == [pair[choice] for pair, choice in zip(pairs, CHOICES, strict=True)]
    assert len({each for pair in pairs for each in pair}) == 16


def test_a_point_outside_the_curve_is_refused():
    channel = Parties().owner
    steps = receive_keys(channel, Stream(key("receiver")), CHOICES)
    next(steps)
    channel.receive(np.array([2] + [255] * 32, np.uint8))
    with pytest.raises(RunError, match="not on the curve"):
        next(steps)
