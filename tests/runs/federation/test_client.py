from __future__ import annotations

import pytest

from quorate.core import locks
from quorate.core.errors import RecipeError, RunError
from quorate.runs.federation import client
from tests.engines.federation_lab import create_identities, recipe


@pytest.mark.parametrize(("text", "part"), [(None, None), ("0/1", (0, 1)), ("2/5", (2, 5))])
def test_a_part_is_read(text, part):
    assert client.parse_part(text) == part


@pytest.mark.parametrize("text", ["", "1", "5/5", "1/0", "-1/5", "1/5/6", "a/b", "\u0663/5", "1 /5", "1/5\n"])
def test_an_invalid_part_is_refused(text):
    with pytest.raises(RecipeError, match="is not a part I/N with I from 0 to N - 1\nhint: --part 0/5"):
        client.parse_part(text)


def test_two_processes_can_not_use_the_state_of_one_client(tmp_path):
    create_identities(tmp_path, 1)
    (tmp_path / "c0-home").mkdir()
    with (
        locks.lock_file(tmp_path / "c0-home" / "lock"),
        pytest.raises(
            RunError, match=r"this client is running already: another process uses .*c0-home`\nhint: end that"
        ),
    ):
        client.join(tmp_path / "c0.json", recipe())
