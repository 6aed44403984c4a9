"""Simulated sites are named for what tells their files apart."""

from quorate.runs.federation.site_names import shorten_paths


def test_the_parts_that_all_paths_share_are_left_out():
    assert shorten_paths(["/data/north/a.csv", "/data/west/a.csv"]) == ["north", "west"]
    assert shorten_paths(["/data/processed.cleveland.data", "/data/processed.va.data"]) == ["cleveland", "va"]
    assert shorten_paths(["/data/all.csv"]) == ["all"]
