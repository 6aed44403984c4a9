"""Today's servers answer the HTTP routes and gRPC methods of release 0.3, and its messages keep their headers.

`v0_3/record_routes.py` has asked the servers of that release. It starts them by their commands, and asks from outside.
"""

from __future__ import annotations

import pkgutil
import runpy
import sys
from pathlib import Path

import pytest

SAMPLES = Path(__file__).parent / "v0_3"
LINES = [line.split() for line in (SAMPLES / "routes.txt").read_text().splitlines()]
SERVERS = sorted({words[0] for words in LINES} - {"message"})

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.fixture
def recorder(script, monkeypatch):
    """The names that `record_routes.py` defines."""
    monkeypatch.setitem(sys.modules, "make_samples", script)
    return runpy.run_path("record_routes.py")


@pytest.mark.processes
@pytest.mark.parametrize("server", SERVERS)
def test_a_server_answers_each_route_with_the_status_media_type_and_keys_of_0_3(server, recorder):
    released = [words[1:] for words in LINES if words[0] == server]
    today = [line.split() for line in recorder["SERVERS"][server]()]
    assert [words[:4] for words in today] == [words[:4] for words in released]
    for old, new in zip(released, today, strict=True):
        assert set(new[4:]) >= set(old[4:]), old[:2]


def test_messages_have_the_kinds_and_fields_of_0_3(recorder):
    """Not even a field with a default can be added as it is: 0.3 refuses a header with an unknown field."""
    released = {words[1]: words[2:] for words in LINES if words[0] == "message"}
    today = {
        path: recorder["describe_message"](pkgutil.resolve_name(":".join(path.rsplit(".", 1)))) for path in released
    }
    assert len(released) > 30
    assert today == released
