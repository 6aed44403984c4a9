"""A stored run's fingerprint and proofs cover the defaults of its recipe, so a new setting must not join those."""

from __future__ import annotations

from pathlib import Path

from quorate.core import registry


def test_settings_that_the_last_release_lacks_are_marked_as_added():
    lines = Path(__file__).with_name("hashed_settings.txt").read_text().splitlines()[1:]
    released = {name: set(words.split()) for name, _, words in (line.partition(":") for line in lines)}
    unmarked = {}
    for kind in registry.KINDS:
        for name in registry.in_recipes(kind):
            if f"{kind} {name}" in released:
                part = registry.find(kind, name)
                today = {each.name for each in registry.describe_settings(part)}
                unmarked[kind, name] = today - released[f"{kind} {name}"] - registry.added_settings(part)
    assert unmarked
    assert not {part: names for part, names in unmarked.items() if names}, "write `Annotated[TYPE, ADDED]`"
