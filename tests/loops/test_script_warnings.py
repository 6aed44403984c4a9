from __future__ import annotations

import logging
import warnings
from types import SimpleNamespace

import pytest

from quorate.core.errors import QuorateWarning
from quorate.loops.group.loop_state import warn
from quorate.loops.script_warnings import warn_in_script


def test_a_warning_from_within_the_library_names_the_scripts_file():
    with pytest.warns(QuorateWarning, match="a text") as caught:
        warn(SimpleNamespace(node=SimpleNamespace(rank=0)), "a text")
    assert [each.filename for each in caught] == [__file__]


def _replace(name, value):
    return lambda monkeypatch: monkeypatch.setattr(warnings, name, value)


SILENCERS = {
    "all": lambda _: warnings.filterwarnings("ignore"),
    "user warnings": lambda _: warnings.simplefilter("ignore", UserWarning),
    "any text": lambda _: warnings.filterwarnings("ignore", ".*"),
    "this module": lambda _: warnings.filterwarnings("ignore", module=__name__),
    "-W ignore": lambda _: warnings._setoption("ignore"),
    "showwarning": _replace("showwarning", lambda *_: None),
    "formatwarning": _replace("formatwarning", lambda *_: ""),
    "logging": lambda _: logging.captureWarnings(True),
}


@pytest.mark.parametrize("name", SILENCERS)
def test_a_warning_is_printed_once_although_the_script_has_turned_warnings_off(name, monkeypatch, capsys):
    with warnings.catch_warnings(record=True) as caught:
        warnings.resetwarnings()
        SILENCERS[name](monkeypatch)
        for _ in range(2):
            warn_in_script(f"a wrong sum ({name})")
        monkeypatch.undo()
        logging.captureWarnings(False)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(__file__)
    assert line.endswith(f"QuorateWarning: a wrong sum ({name})")
    assert not caught


def test_python_shows_a_warning_once_although_the_script_has_replaced_warn(monkeypatch, capsys):
    monkeypatch.setattr(warnings, "warn", lambda *_, **__: None)
    with warnings.catch_warnings(record=True, action="default") as caught:
        for _ in range(2):
            warn_in_script("a wrong sum")
    assert [str(each.message) for each in caught] == ["a wrong sum"]
    assert not capsys.readouterr().err


@pytest.mark.parametrize("own_filter", [{"category": QuorateWarning}, {"message": "a wrong"}])
@pytest.mark.parametrize("ignores_all_later", [False, True])
def test_a_filter_that_names_our_category_or_text_hides_a_warning(own_filter, ignores_all_later, capsys):
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("ignore", **own_filter)
        if ignores_all_later:
            warnings.filterwarnings("ignore")
        warn_in_script("a wrong sum")
    assert not caught
    assert not capsys.readouterr().err


def test_a_warning_is_printed_and_not_raised_if_all_are_ignored_after_an_error_filter(capsys):
    with warnings.catch_warnings(action="error", category=QuorateWarning):
        warnings.filterwarnings("ignore")
        warn_in_script("a wrong mean")
    assert "a wrong mean" in capsys.readouterr().err
