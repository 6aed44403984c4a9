from __future__ import annotations

from math import inf

import pytest

from quorate.core.log import Problem
from quorate.network import outage_log
from quorate.network.outage_log import OutageLog


@pytest.mark.parametrize("give_up", [None, inf, 3600.0])
def test_an_outage_is_logged_at_once_and_then_less_and_less_often(monkeypatch, give_up):
    now, lines = [100.0], list[str]()
    monkeypatch.setattr(outage_log.time, "monotonic", lambda: now[0])
    monkeypatch.setattr(outage_log.time, "time", lambda: 1e9 + now[0])
    monkeypatch.setattr(outage_log.time, "localtime", outage_log.time.gmtime)
    log = OutageLog(lines.append)
    for second in range(100, 700, 5):
        now[0] = float(second)
        log.record_failure("server:9092: refused", 100.0, give_up)
    until = " until 02:48:20" if give_up == 3600 else ""
    assert lines == [
        f"no connection{lasting} to server:9092: refused; reconnecting{until}"
        for lasting in ("", " for 1 min", " for 2 min", " for 4 min", " for 8 min")
    ]
    assert all(isinstance(line, Problem) for line in lines)
    log.record_failure("server:9092: refused", 690.0, give_up)  # there was contact in between
    assert lines[-1].startswith("no connection to server:9092")
