from __future__ import annotations

from pathlib import Path

import pytest

from quorate.core.errors import RunError
from quorate.studies.advice.advised_recipe import place_of
from tests.commands import write_recipe


def test_the_recipe_lies_beside_the_user_s_or_here_for_a_ready_one(tmp_path):
    own = write_recipe(tmp_path)
    assert place_of(own, None) == tmp_path / "advised.toml"
    assert place_of(Path("first_run"), None) == Path("advised.toml")
    assert place_of(own, tmp_path / "other") == tmp_path / "other" / "advised.toml"


def test_files_of_the_user_are_not_overwritten(tmp_path):
    own, advised = write_recipe(tmp_path), tmp_path / "advised.toml"
    advised.write_text("# mine\n")
    with pytest.raises(RunError, match="would be overwritten"):
        place_of(own, None)
    advised.write_text("# Written by `quorate advise`\n")
    assert place_of(own, None) == advised
    with pytest.raises(RunError, match="would be overwritten"):
        place_of(advised, None)
