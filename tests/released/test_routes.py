"""Today's servers answer the HTTP routes and gRPC methods of releases 0.3 to 0.8, and messages keep their headers.

A release's `record_routes.py` has asked its servers. It starts them by their commands, and asks from outside.
"""

from __future__ import annotations

import pkgutil
import runpy
import sys
from pathlib import Path

import pytest

SAMPLES = Path(__file__).parent / "v0_3"
LINES = {
    path.parent.name: [line.split() for line in path.read_text().splitlines()]
    for path in sorted(SAMPLES.parent.glob("v*/routes.txt"))
}
NEWEST = max(LINES)
SERVERS = sorted({words[0] for words in LINES[NEWEST]} - {"message"})

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.fixture
def recorder(script, monkeypatch):
    """The names that the newest `record_routes.py` defines."""
    monkeypatch.setitem(sys.modules, "make_samples", script)
    return runpy.run_path(str(SAMPLES.with_name(NEWEST) / "record_routes.py"))


@pytest.mark.promise
@pytest.mark.processes
@pytest.mark.parametrize("server", SERVERS)
def test_a_server_answers_each_route_with_the_released_status_media_type_and_keys(server, recorder):
    today = [line.split() for line in recorder["SERVERS"][server]()]
    for release, lines in LINES.items():
        released = [words[1:] for words in lines if words[0] == server]
        for old, new in zip(released, today[: len(released)], strict=True):
            assert new[:4] == old[:4], release
            assert set(new[4:]) >= set(old[4:]), (release, old[:2])


@pytest.mark.integration
@pytest.mark.parametrize("release", LINES)
def test_messages_have_the_released_kinds_and_fields(recorder, release):
    """Not even a field with a default can be added as it is: 0.3 refuses a header with an unknown field."""
    released = {words[1]: words[2:] for words in LINES[release] if words[0] == "message"}
    today = {
        path: recorder["describe_message"](pkgutil.resolve_name(":".join(path.rsplit(".", 1)))) for path in released
    }
    assert len(released) > 30
    assert today == released
