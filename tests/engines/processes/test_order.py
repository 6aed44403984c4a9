"""Real workers that receive in another order than their peers send end like simulated ones."""

from __future__ import annotations

import json

import pytest

from tests.engines.processes.order_program import PROGRAMS
from tests.forked import ranks

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """The results of order_program.py on both ranks."""
    folder = tmp_path_factory.mktemp("order_program")
    ranks("tests.engines.processes.order_program", [(rank, 2, folder / "store", folder) for rank in range(2)], 90)
    return [json.loads((folder / f"results-{rank}.json").read_text()) for rank in range(2)]


@pytest.mark.slow
@pytest.mark.parametrize("program", [each.__name__ for each in PROGRAMS])
def test_messages_may_be_received_in_another_order_than_they_were_sent(program, results):
    assert [each[program] for each in results] == ["equal"] * 2
