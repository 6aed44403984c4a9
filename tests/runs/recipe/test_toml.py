"""A recipe that is written keeps the order of its criteria."""

import tomllib

from quorate.runs.recipe._toml import format_tables


def test_criteria_keep_their_order():
    rows = {"age (years)": {"min": 50, "not": [98, 99.5]}, "consent": 'said "yes"\n', "ward": ["a", "b"]}
    found = tomllib.loads(format_tables({"task": {"rows": rows, "name": "table"}}))
    assert list(found["task"]["rows"].items()) == list(rows.items())
