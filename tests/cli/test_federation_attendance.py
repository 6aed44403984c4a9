from __future__ import annotations

from types import SimpleNamespace

import pytest

from quorate.cli.federation_attendance import approve
from quorate.sites.home import promise as promise_module


@pytest.mark.parametrize(
    ("promise", "refuse", "shown"), [("text", False, ["text"]), ("text", True, []), ("", False, [])]
)
def test_only_an_approval_repeats_the_sites_promise(monkeypatch, capsys, tmp_path, promise, refuse, shown):
    decided = SimpleNamespace(name="study", plan=None, state="waiting")
    monkeypatch.setattr("quorate.sites.home.site.Site.decide", lambda *_: decided)
    monkeypatch.setattr(promise_module, "read_promise", lambda _: promise)
    approve(tmp_path, "study", refuse)
    assert capsys.readouterr().out.splitlines()[:-1] == shown
