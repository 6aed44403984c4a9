from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.volunteers.limits import RateLimit, rate_limit_key


@pytest.mark.integration
@given(most=st.integers(1, 4), steps=st.lists(st.tuples(st.integers(0, 40), st.sampled_from("ab")), max_size=40))
def test_rate_limit_holds_per_address_in_a_sliding_window(most, steps):
    now, allowed = 0.0, []
    limit = RateLimit(most, 100.0, lambda: now)
    for seconds, key in steps:
        now += seconds
        recent = [at for at, other in allowed if other == key and at > now - 100]
        assert limit.allows({"a": "192.0.2.1", "b": "192.0.2.2"}[key]) == (len(recent) < most)
        if len(recent) < most:
            allowed.append((now, key))


def test_rate_limit_key_groups_ipv6_prefixes_and_mapped_ipv4():
    assert (
        rate_limit_key("2001:db8:1:2::1")
        == rate_limit_key("2001:db8:1:2:ffff::9%eth0")
        != rate_limit_key("2001:db8:1:3::1")
    )
    assert rate_limit_key("::ffff:192.0.2.1") == rate_limit_key("192.0.2.1") == "192.0.2.1"
