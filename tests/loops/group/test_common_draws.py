from __future__ import annotations

import torch

from quorate.loops.group.common_draws import CommonDraws
from tests.loops.group.ranks import run_ranks


def begin(node, seed):
    torch.default_generator.manual_seed(seed)
    return CommonDraws(node.replicas, node.device)


def update(draws, count=1, agrees=True):
    if agrees:
        draws.agree()
    draws.begin_update()
    drawn = torch.rand(count).tolist()
    draws.end_update()
    return drawn


def draw(seed, count):
    return torch.rand(count, generator=torch.Generator().manual_seed(seed)).tolist()


def test_workers_draw_equal_new_numbers_in_each_update_that_they_have_agreed_on():
    def script(node):
        draws = begin(node, node.rank)
        return update(draws) + update(draws, 0) + update(draws), update(draws, agrees=False)

    common, own = zip(*run_ranks(script), strict=True)
    assert common[0] == common[1]
    assert len(set(common[0])) == 2
    assert own[0] != own[1]


def test_equal_generators_draw_what_one_machine_would():
    def script(node):
        draws = begin(node, 3)
        return update(draws) + update(draws)

    assert run_ranks(script) == [draw(3, 2)] * 2


def test_an_optimizer_that_draws_nothing_costs_two_messages_and_no_random_number():
    def script(seed, node):
        draws = begin(node, seed)
        update(draws, 0)
        assert update(draws) + update(draws) == draw(seed, 2)
        assert node.calls == 2

    run_ranks(lambda node: script(node.rank, node))
    run_ranks(lambda node: script(3, node))


def test_draws_on_one_worker_keep_all_seeded():
    def script(node):
        draws = begin(node, node.rank)
        update(draws, node.rank)
        return update(draws)

    first, second = run_ranks(script)
    assert first == second


def test_an_update_that_has_failed_leaves_the_scripts_generator():
    def script(node):
        draws = begin(node, node.rank)
        draws.end_update()
        draws.agree()
        draws.begin_update()
        update(draws)
        return torch.initial_seed()

    assert run_ranks(script) == [0, 1]
