from __future__ import annotations

import pytest

from tests.commands import RECIPES, refusal


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("run", "--elastic"), "an elastic run needs real processes\nhint: --workers 4 --elastic"),
        (("run", "--workers", 3, "--respawn"), "--respawn applies only to elastic runs\nhint: "),
        (("run", "--workers", 4, "--elastic", "--minimum", 2), "it must be more than half"),
    ],
)
def test_invalid_combinations_of_flags_are_refused(monkeypatch, capsys, words, message):
    command, *flags = words
    assert message in refusal(monkeypatch, capsys, command, RECIPES / "first_run.toml", *flags)


def test_a_wrong_address_is_refused(monkeypatch, capsys):
    assert refusal(monkeypatch, capsys, "join", "here") == (
        "`here` is not the address of an elastic run\nhint: HOST:PORT, as `quorate run --elastic` prints it"
    )


def test_an_address_without_a_coordinator_is_named(monkeypatch, capsys):
    assert "the coordinator of the elastic run at 127.0.0.1:1 has ended" in refusal(
        monkeypatch, capsys, "join", "127.0.0.1:1"
    )
