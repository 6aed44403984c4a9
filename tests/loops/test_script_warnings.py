from __future__ import annotations

from types import SimpleNamespace

import pytest

from quorate.core.errors import QuorateWarning
from quorate.loops.group.loop_state import warn


def test_a_warning_from_within_the_library_names_the_scripts_file():
    with pytest.warns(QuorateWarning, match="a text") as caught:
        warn(SimpleNamespace(node=SimpleNamespace(rank=0)), "a text")
    assert [each.filename for each in caught] == [__file__]
