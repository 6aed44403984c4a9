from __future__ import annotations

import socket

import pytest

from quorate.cli.volunteer import _parse_disk_size
from tests.commands import call, refusal

CODE = "0" * 32


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("join", "localhost:1"), "has no code after the address"),
        (("join", f"localhost:1/{CODE}", "--disk", "2 apples"), "--disk: write a number with one of the units"),
        (("serve", "fed_buff", "--hold", "a while"), "--hold: write a number with one of the units"),
        (("serve", "fed_bufff"), "there is no recipe `fed_bufff`"),
        (("serve", "first_run"), "is not a federated program"),
    ],
)
def test_mistakes_are_explained(monkeypatch, capsys, tmp_path, words, message):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    assert message in refusal(monkeypatch, capsys, "volunteer", *words)
    assert list(tmp_path.iterdir()) == []


def test_a_server_that_does_not_listen_is_reported(monkeypatch, capsys, tmp_path):
    with socket.socket() as own:
        own.bind(("127.0.0.1", 0))  # and does not listen
        address = f"127.0.0.1:{own.getsockname()[1]}"
        message = refusal(monkeypatch, capsys, "volunteer", "join", f"{address}/{CODE}", "--home", tmp_path / "home")
    assert f"no connection to {address}: Connection refused" in message
    assert not (tmp_path / "home").exists()


def test_sizes_are_read_with_or_without_a_space():
    assert (_parse_disk_size("2GB"), _parse_disk_size("500 MB"), _parse_disk_size("1.5kB")) == (
        2 * 10**9,
        5 * 10**8,
        1500,
    )


def test_the_help_names_both_commands(monkeypatch, capsys):
    assert call(monkeypatch, "volunteer", "--help") == 0
    text = capsys.readouterr().out
    assert "serve" in text
    assert "join" in text
