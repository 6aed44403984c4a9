from __future__ import annotations

import pytest
import torch
from torch.utils.data import DataLoader

import quorate
from quorate.core.errors import QuorateWarning
from quorate.loops._work import split_work
from quorate.loops._work.items import Items
from quorate.loops.script._clock import Place
from tests.integrations.launch import in_both_tiers, require_cases_pass
from tests.loops import habits
from tests.loops.transports import run_in_federation


@pytest.mark.processes
@pytest.mark.engine_run
def test_scripts_do_the_work_of_one_machine(tmp_path):
    require_cases_pass("work_cases", tmp_path, package="loops.work")


@pytest.mark.processes
@in_both_tiers
def test_fast_workers_do_not_wait_for_slow_ones(tmp_path, tier):
    require_cases_pass("unequal_cases", tmp_path, package="loops.work", ranks=3, tier=tier)


def test_fast_workers_take_over_the_items_that_slow_ones_do_not_reach():
    speeds = {2: 0.25, 3: 0.25}
    seen = []
    for rank in range(4):
        items = Items(list(range(100)), Place(rank, 4, seed=0, get_speeds=lambda: speeds), number=1)
        seen += [items.take(position) for position in range(10 if rank in speeds else 40)]
    assert sorted(seen) == list(range(100))


def test_a_single_process_gets_its_iterable_and_a_later_federation_says_so(monkeypatch):
    def script(rank, distribute, pause):
        model, optimizer = habits.create()
        with distribute(model, optimizer, "auto"):
            habits.Host().train(model, habits.TRAIN[0], optimizer)

    monkeypatch.setattr(split_work, "_UNSPLIT", [])
    steps = range(3)
    assert quorate.split_work(steps) is steps
    with pytest.warns(QuorateWarning, match="call it within the `with`"):
        run_in_federation(script, workers=1)


@pytest.mark.parametrize("size", [2, 3, 8])
@pytest.mark.parametrize("make", [list, frozenset, DataLoader, lambda rows: DataLoader(rows, shuffle=True)])
def test_the_shortest_pass_has_every_item(make, size):
    for length in (1, 7, 24, 25):
        seen = set()
        for rank in range(size):
            torch.manual_seed(rank)
            items = Items(make(range(length)), Place(rank, size, seed=0), number=1)
            position = 0
            while position < length:
                seen.add(int(items.take(position)))
                position = max(position + 1, items.last_reachable)
        assert seen == set(range(length))


@pytest.mark.parametrize("make", [list, frozenset])
def test_a_worker_of_an_unknown_number_leaves_out_nothing_for_good(make):
    seen = set()
    for number in range(24):
        items = Items(make(range(16)), Place(0, 1, seed=0, is_fixed=False), number)
        seen.update(items.take(position) for position in range(5))
    assert seen == set(range(16))
