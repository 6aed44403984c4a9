from __future__ import annotations

import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import RunError
from quorate.programs.split.key_matching import matched_rows
from tests.tiny import simulate

SETS = st.lists(
    st.lists(st.sampled_from([f"{key:02d}" for key in range(9)]), min_size=1, unique=True), min_size=1, max_size=4
)


def matched(keys, **settings):
    async def program(node):
        return [keys[node.rank][place] for place in (await matched_rows(node, keys[node.rank])).tolist()]

    return simulate(program, len(keys), **settings)


@pytest.mark.integration
@settings(max_examples=25, deadline=None)
@given(SETS)
def test_all_parties_find_the_intersection_in_the_same_order(keys):
    expected = sorted(set(keys[0]).intersection(*keys))
    assert matched(keys, check_aliasing=True) == [expected] * len(keys)


def test_a_missing_package_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "quorate.privacy.set_intersection", None)
    with pytest.raises(RunError, match=r"needs the package `cryptography`.*\nhint: pip install .*\[vertical\]"):
        matched([["a"], ["a"]])
