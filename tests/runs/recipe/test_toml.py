"""A recipe that is written keeps the order of its criteria."""

import tomllib

from quorate.core.files import _format_recipe


def test_criteria_keep_their_order():
    rows = {"age (years)": {"min": 50, "not": [98, 99.5]}, "consent": 'said "yes"\n', "ward": ["a", "b"]}
    found = tomllib.loads(_format_recipe({"task": {"rows": rows, "name": "table"}}))
    assert list(found["task"]["rows"].items()) == list(rows.items())
