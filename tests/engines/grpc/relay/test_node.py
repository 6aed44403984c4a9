from __future__ import annotations

import pytest
import torch

from quorate.core.errors import RunError
from quorate.core.messages import Ragged
from quorate.exchange.exchange import Exchange
from quorate.programs.split_learning import split_learning
from tests.engines.grpc.relay.ranks import run
from tests.engines.mesh import COLUMNS, ROWS, THREE_OF_FIVE, alone, in_groups
from tests.programs.catalog import ADAM, NAMES, assert_same, bound
from tests.programs.split_tasks import deep
from tests.tiny import classes, randn, simulate, training

REPEATABLE = ("synchronous_sgd", "local_sgd", "gossip", "diloco")


@pytest.mark.integration
@pytest.mark.parametrize("name", REPEATABLE)
def test_a_program_gives_the_bits_of_the_simulator(name):
    assert name in NAMES
    made = [training(size=3, unequal=True) for _ in range(3)]
    assert_same(run(lambda node: bound(name, made[node.rank])(node), 3), simulate(bound(name, made[0]), 3))


@pytest.mark.slow
@pytest.mark.parametrize("parallel", [False, True])
@pytest.mark.parametrize("last", [0, 1])
def test_split_learning_gives_the_bits_of_the_simulator(parallel, last):
    settings = {"optimizer": ADAM, "steps": 5, "batch": 5, "cut": 1, "last": last, "parallel": parallel}

    made = [training(classes(deep), 3, unequal=True) for _ in range(4)]

    def program(node):
        return split_learning(node, made[node.rank], Exchange(), **settings)

    assert_same(run(program, 4), simulate(program, 4))


@pytest.mark.integration
@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("entries", [1, 7, 3000])
def test_sums_have_the_bits_of_the_simulator_even_if_they_overlap(size, entries):
    async def program(node):
        first = node.all_reduce(randn(entries, seed=node.rank), 0.3 * node.rank)
        second = node.all_reduce(randn(entries, seed=node.rank + 9))
        return torch.stack([await second, await first])

    assert_same(run(program, size), simulate(program, size))


def test_messages_are_gathered_in_the_order_of_ranks():
    async def program(node):
        equal = await node.all_gather((torch.full((2,), node.rank),))
        ragged = await node.all_gather(Ragged([torch.arange(node.rank)]))
        return torch.cat([each[0] for each in (*equal, *ragged)])

    assert_same(run(program, 3), [torch.tensor([0, 0, 1, 1, 2, 2, 0, 0, 1])] * 3)


def test_a_background_coroutine_serves_others_while_the_program_computes():
    async def program(node):
        other = 1 - node.rank

        async def serve():
            _, (x,) = await node.recv(None, (torch.zeros(3),), 1)
            await node.send(other, (2 * x,), 2)

        serving = node.background(serve())
        await node.send(other, (torch.full((3,), 1.0 + node.rank),), 1)
        _, (answer,) = await node.recv(other, (torch.zeros(3),), 2)
        await serving
        return answer

    assert [answer.tolist() for answer in run(program, 2)] == [[2.0] * 3, [4.0] * 3]


def test_ranks_that_do_not_exist_and_tensors_of_another_shape_are_refused():
    async def nowhere(node):
        await node.send(5, (torch.zeros(1),), 1)

    async def unlike(node):
        if node.rank:
            await node.send(0, (torch.zeros(2),), 1)
        else:
            await node.recv(1, (torch.zeros(3),), 1)

    with pytest.raises(RunError, match="sends to rank 5, but there are 2 ranks"):
        run(nowhere, 2)
    with pytest.raises(RunError, match=r"rank 1 has sent float32\[2\] instead of float32\[3\] \(tag 1\)"):
        run(unlike, 2)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "dimensions"), [(4, (ROWS, COLUMNS)), (5, (THREE_OF_FIVE,))])
def test_members_of_groups_get_the_bits_of_a_simulation_of_their_group_alone(size, dimensions):
    for found, expected in zip(run(in_groups(*dimensions), size), alone(size, *dimensions), strict=True):
        assert_same(found, expected)


def test_a_group_takes_messages_of_its_members_only():
    async def program(node):
        like = (torch.zeros(1),)
        if node.rank == 0:
            await node.send(1, like, 5)
            return None
        group = node.among([2, 1])
        if node.rank == 2:
            await group.send(1, (torch.ones(1),), 5)
            return None
        src, (tensor,) = await group.recv(None, like, 5)
        return src, float(tensor), (await node.recv(None, like, 5))[0]

    assert run(program, 3)[1] == (0, 1.0, 0)
