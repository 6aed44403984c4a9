"""What a client does to its update before it leaves."""

import math

import pytest
import torch

from quorate.core.errors import RunError
from quorate.core.prng import Rand
from quorate.core.settings import PrivacySettings
from quorate.exchange.exchange import Exchange
from quorate.federated import private_updates as module
from quorate.federated.private_updates import encode_clipped, private_updates
from quorate.privacy import Privacy
from quorate.privacy.fixed_point import FixedPoint

UPDATE = torch.nn.functional.normalize(torch.randn(4000, generator=Rand(0).generator()), dim=0) * 0.999999
EXCHANGE = Exchange(privacy=Privacy(PrivacySettings(clip_norm=1.0, noise_multiplier=1.0)))


def test_rounding_does_not_lengthen_an_update_beyond_the_clipping_norm():
    encoding = FixedPoint(16, 1.0, 400)
    assert encoding.decode(encoding.encode(UPDATE, 1.0, Rand(1).generator())).norm() > 1.02
    decoded = encoding.decode(encode_clipped(encoding, UPDATE, 1.0, Rand(1).generator(), EXCHANGE))
    assert 0.9 < decoded.norm() <= 1


def test_an_update_that_stays_short_enough_keeps_its_bits():
    encoding = FixedPoint(32, 1.0, 10)
    assert torch.equal(encode_clipped(encoding, UPDATE, 1.0, None, EXCHANGE), encoding.encode(UPDATE))


def test_infinite_entries_do_not_leave_with_local_noise():
    privacy = Privacy(PrivacySettings(clip_norm=1.0, noise_multiplier=1.0, noise="local"))
    with pytest.raises(RunError, match="NaN or infinity"):
        private_updates({"update": torch.tensor([1.0, math.inf])}, privacy, 0, 0)


def test_a_16_bit_update_is_rounded_only_after_its_noise(monkeypatch):
    monkeypatch.setattr(module, "add_gaussian", lambda update, deviation, random: update.sub_(deviation))
    privacy = Privacy(PrivacySettings(clip_norm=2.0, noise_multiplier=0.5, noise="local"))
    found = private_updates({"update": torch.tensor([3.0, 4.0]).bfloat16()}, privacy, 0, 0)
    expected = torch.tensor([1.2 - 1, 1.6 - 1]).bfloat16()
    torch.testing.assert_close(found["update"], expected, rtol=0, atol=0)
