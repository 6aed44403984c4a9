"""Simulated sites are named for what tells their files apart."""

import pytest

from quorate.federated import NoClientsLeft
from quorate.runs.validation.site_names import name_sites_in_errors, shorten_paths


def test_the_parts_that_all_paths_share_are_left_out():
    assert shorten_paths(["/data/north/a.csv", "/data/west/a.csv"]) == ["north", "west"]
    assert shorten_paths(["/data/processed.cleveland.data", "/data/processed.va.data"]) == ["cleveland", "va"]
    assert shorten_paths(["/data/all.csv"]) == ["all"]


def test_an_error_names_the_site_that_a_study_has_waited_for():
    with pytest.raises(NoClientsLeft) as error, name_sites_in_errors({3: "west"}):
        raise NoClientsLeft("it has waited: client 3: it is not connected", "start it")
    assert str(error.value) == "it has waited: client 3 (`west`): it is not connected\nhint: start it"
