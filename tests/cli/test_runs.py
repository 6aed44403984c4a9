from __future__ import annotations

import pytest

from quorate.cli import federation, runs
from quorate.core.errors import RecipeError
from quorate.loops.federation.server.server import _create_folder
from quorate.runs import run_folder


def test_resume_prefers_new_metrics_and_hosts_to_the_recorded_ones(tmp_path, monkeypatch):
    served = {}
    monkeypatch.setattr(federation, "_serve_loops", lambda *_, **named: served.update(named))
    _create_folder(tmp_path)
    shown = {"page": "1", "metrics": "2", "hosts": ["old"]}
    run_folder.update(tmp_path, {"identity": "net", "ports": {"listen": "4"}, "shown": shown})
    runs.resume(tmp_path, metrics="3", allow_host=["new"])
    assert served == {"as_json": False, "page": "1", "metrics": "3", "hosts": ["new"], "listen": "4"}


def test_resume_refuses_a_page_for_the_run_of_a_recipe(tmp_path):
    _create_folder(tmp_path)
    run_folder.update(tmp_path, {"recipe": {}})
    for option in ({"page": "1"}, {"metrics": "2"}, {"allow_host": ["name"]}):
        with pytest.raises(RecipeError, match="for the server of own loops"):
            runs.resume(tmp_path, **option)
