from __future__ import annotations

import numpy as np
import pytest

from quorate.core.errors import RunError
from quorate.privacy.two_party.channel import Channel


def test_a_message_of_another_length_is_refused():
    channel = Channel()
    channel.receive(np.zeros(11, np.uint8))
    with pytest.raises(RunError, match="too short"):
        channel.read((2,))
    channel.read((1,))
    with pytest.raises(RunError, match="3 bytes too long"):
        channel.flush()
