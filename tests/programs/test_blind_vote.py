"""The blind vote: up to s Byzantine workers per group change no bit, and the server can read no update."""

from __future__ import annotations

from functools import partial
from math import inf

import pytest
import torch

from quorate.attacks import Attack
from quorate.attacks.constant import Constant
from quorate.attacks.crash import Crash
from quorate.attacks.reversed_gradient import ReversedGradient
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError, RunError
from quorate.core.messages import Ragged
from quorate.exchange.aggregators.median import median
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.privacy.fixed_point import FixedPoint
from quorate.privacy.group_masks import Masks, derive_key
from quorate.privacy.projections import SKETCH
from quorate.programs import blind_vote as module
from quorate.programs import make_plan
from quorate.programs.blind_vote import blind_vote
from quorate.programs.redundancy import blind_exchange as exchange_module
from quorate.programs.redundancy.blind_exchange import BALLOT, REQUEST, VALUE
from quorate.programs.redundancy.group_updates import encode_update
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from quorate.runs.recipe_summary import summary
from quorate.training.optimizer import Optimizer
from tests.attacks.lab import NAMES, examples
from tests.commands import write_recipe
from tests.programs.blind_vote_runs import ADAM, ONE_PER_GROUP, SGD, STEPS, WORKERS, attacked_by, run
from tests.programs.catalog import assert_same
from tests.programs.recorders import StepMetrics
from tests.tiny import classes, simulate, training

SERVER = WORKERS


def wide():
    """A linear model with more parameters than a sketch has entries."""
    return classes(lambda: torch.nn.Linear(400, 3), n=90, shape=(400,))


@pytest.mark.integration
@pytest.mark.parametrize("unequal", [False, True])
def test_it_is_synchronous_sgd_up_to_the_fixed_point_numbers(unequal):
    made = training(size=WORKERS, unequal=unequal)
    program = partial(synchronous_sgd, training=made, exchange=Exchange(), optimizer=SGD, steps=STEPS, batch=2)
    ends = run(unequal=unequal)
    assert_same(ends, [ends[0]] * (WORKERS + 1))
    torch.testing.assert_close(ends[0], simulate(program, WORKERS)[0], rtol=0, atol=1e-6)


def test_without_replicas_it_is_secure_aggregation():
    ends = run(3, s=0)
    program = partial(synchronous_sgd, training=training(size=3), exchange=Exchange(), optimizer=SGD, steps=STEPS)
    torch.testing.assert_close(ends[0], simulate(partial(program, batch=2), 3)[0], rtol=0, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("forges", ["update", "upload"])
@pytest.mark.parametrize("name", NAMES)
def test_no_attack_changes_a_bit(name, forges):
    honest = run()
    for attack in examples(name):
        assert_same(run(adversary=attacked_by(attack), forges=forges), honest)


@pytest.mark.integration
def test_forged_updates_are_outvoted_and_named():
    found, recorder = {}, StepMetrics()

    def judged(judgement):
        found[judgement.at.step] = {
            rank for rank, score in zip(judgement.ranks, judgement.scores, strict=True) if score == inf
        }

    run(adversary=attacked_by(ReversedGradient()), judged=judged, memory=recorder)
    assert found == {step: set(ONE_PER_GROUP) for step in range(STEPS)}
    assert [recorder.metrics[step + 1]["faulty"] for step in range(STEPS)] == [5] * STEPS


@pytest.mark.integration
def test_a_worker_that_votes_honestly_and_sends_another_message_is_found():
    """In each step another worker of a majority is asked first; so each is within 2s + 1 steps."""
    found = set()

    def judged(judgement):
        found.update(rank for rank, score in zip(judgement.ranks, judgement.scores, strict=True) if score == inf)

    assert_same(run(adversary=attacked_by(Constant()), forges="upload", judged=judged), run())
    assert found == set(ONE_PER_GROUP)


@pytest.mark.integration
def test_two_byzantine_workers_in_a_group_of_three_stop_the_run():
    with pytest.raises(RunError, match=r"step 1.*group 1 \(ranks 3, 4, 5\) has no majority"):
        run(adversary=attacked_by(Crash(), (3, 5)))
    with pytest.raises(RunError, match=r"none of the ranks 3, 4, 5 has sent the message"):
        run(adversary=attacked_by(Constant(), (3, 4, 5)), forges="upload")


@pytest.mark.integration
def test_a_group_of_five_withstands_two():
    adversary = attacked_by(Constant(), (0, 3, 6, 7, 10), workers=15)
    assert_same(run(s=2, adversary=adversary), run(s=2))


def crashing(*ranks, at=0.35):
    """Return the parameters of all ranks; a step takes about 0.1 s."""
    events = [{"kind": "crash", "at": at, "ranks": ranks}] if ranks else []
    cluster = Cluster(seconds_per_sample=0.01, latency=0.005, event=events, detection=0.5)
    made, size = training(size=WORKERS), WORKERS + 1
    program = partial(blind_vote, training=made, exchange=Exchange(), optimizer=SGD, steps=8, batch=2)
    return simulate(program, size, cluster, may_leave=make_plan(program, size).may_leave)


@pytest.mark.slow
@pytest.mark.parametrize("at", [0.1, 0.3, 0.33, 0.36, 0.39])
def test_crashed_workers_change_no_bit_while_their_groups_have_a_majority(at):
    lost = (2, 3, 8, 10, 13)
    ends = crashing(*lost, at=at)
    assert [rank for rank, end in enumerate(ends) if end is None] == list(lost)
    assert_same([end for end in ends if end is not None], crashing()[: -len(lost)])


@pytest.mark.integration
def test_a_group_that_has_lost_its_majority_stops_the_run():
    with pytest.raises(RunError, match=r"group 1 \(ranks 3, 4, 5\) has no majority"):
        crashing(3, 4)


@pytest.mark.slow
@pytest.mark.parametrize("step", [1, 2])
def test_a_resumed_run_has_the_same_bits(step):
    whole = StepMetrics()
    ends = run(memory=whole, optimizer=ADAM)
    assert_same(run(memory=StepMetrics(whole, step), optimizer=ADAM), ends)


@pytest.mark.slow
@pytest.mark.parametrize("forges", ["update", "upload"])
@pytest.mark.usefixtures("shared_tensors")
def test_has_the_same_bits_with_aliasing_checks(forges):
    more = {"adversary": attacked_by(Constant()), "forges": forges, "optimizer": ADAM}
    assert_same(run(check_aliasing=True, **more), run(**more))


class Wrapped:
    """A node of which some methods are replaced."""

    def __init__(self, node):
        self._node = node

    def __getattr__(self, name):
        return getattr(self._node, name)


class WrongSums(Wrapped):
    """The node of a malicious server, which adds 1 to one entry of the sum, or leaves one out, for some workers."""

    def __init__(self, node, change, victims):
        super().__init__(node)
        self._change, self._victims = change, victims

    def send(self, dst, message, tag=0):
        if tag == REQUEST and len(message[0]) and dst in self._victims:
            message = Ragged((self._change(message[0].clone()), *message[1:]))
        return self._node.send(dst, message, tag)


def plus_one(total):
    total[7] += 1
    return total


@pytest.mark.slow
@pytest.mark.parametrize("victims", [range(WORKERS), (4,)])
@pytest.mark.parametrize("change", [plus_one, lambda total: total[:-1], torch.zeros_like])
def test_a_server_that_sends_a_wrong_sum_is_found(change, victims):
    with pytest.raises(RunError, match=r"step 1.*rank 15, the server, has sent a sum that does not match"):
        run(wrap=lambda node: WrongSums(node, change, victims) if node.rank == SERVER else node)


class WrongDigests(Wrapped):
    """The node of a malicious server, which reports another outcome of the vote."""

    def send(self, dst, message, tag=0):
        if tag == BALLOT:
            message = Ragged((message[0].roll(1, 0), message[1]))
        return self._node.send(dst, message, tag)


@pytest.mark.integration
def test_a_server_that_reports_other_digests_is_found():
    with pytest.raises(RunError, match=r"step 1.*rank 15, the server"):
        run(wrap=lambda node: WrongDigests(node) if node.rank == SERVER else node)


# Screening.


@pytest.mark.slow
@pytest.mark.parametrize("attack", [Constant(), ReversedGradient(), Constant(-2.0)], ids=str)
def test_groups_of_byzantine_workers_are_screened(attack):
    """The others' updates are weighted as if there were no further ones."""
    recorder = StepMetrics()
    more = {"made": training(wide(), WORKERS), "batch": "full", "screen": 3.0}
    ends = run(adversary=attacked_by(attack, (3, 4, 5)), memory=recorder, **more)
    assert_same(ends, [ends[0]] * (WORKERS + 1))
    assert [recorder.metrics[step + 1]["screened"] for step in range(STEPS)] == [1] * STEPS
    assert all(not kept[0]["digests"][1].any() for kept in recorder.kept.values())
    honest = run(**more | {"made": training(wide(), WORKERS)})
    moved = honest[0] - training(wide(), WORKERS).initial()
    assert float((ends[0] - honest[0]).norm()) < 0.6 * float(moved.norm())


@pytest.mark.integration
def test_screening_changes_no_bit_without_outliers():
    plain, screened = (run(made=training(wide(), WORKERS), batch="full", screen=screen) for screen in (None, 10.0))
    assert_same(plain, screened)


@pytest.mark.integration
def test_run_stops_if_too_few_groups_pass_the_screening():
    with pytest.raises(RunError, match=r"step 1: the updates of only \d of 5 groups pass the screening"):
        run(made=training(wide(), WORKERS), batch=1, screen=1.0001)


def test_screening_a_small_model_is_refused():
    with pytest.raises(RunError, match="64 projections of each update, too many for a model of 53 parameters"):
        run(screen=3.0)


class ForgedSketches(Wrapped):
    """The node of a worker that publishes half the sketch of its update."""

    def send(self, dst, message, tag=0):
        if tag == VALUE and len(message[0]) == SKETCH:
            message = Ragged((message[0] // 2,))
        return self._node.send(dst, message, tag)


@pytest.mark.integration
def test_a_forged_sketch_is_outvoted_and_that_of_a_whole_group_is_found():
    more = {"batch": "full", "screen": 10.0}
    ends = run(
        made=training(wide(), WORKERS),
        wrap=lambda node: ForgedSketches(node) if node.rank in ONE_PER_GROUP else node,
        **more,
    )
    assert_same(ends, run(made=training(wide(), WORKERS), **more))
    with pytest.raises(RunError, match=r"step 1.*the sketches of the groups' updates don't add up"):
        run(
            made=training(wide(), WORKERS),
            wrap=lambda node: ForgedSketches(node) if node.rank in (3, 4, 5) else node,
            **more,
        )


# Privacy.


class Transcript(Wrapped):
    """A node that keeps all that it receives."""

    def __init__(self, node, kept):
        super().__init__(node)
        self._kept = kept

    async def recv(self, src, like, tag=0):
        src, message = await self._node.recv(src, like, tag)
        self._kept.append((src, message))
        return src, message

    async def all_gather(self, message, like=None):
        gathered = await self._node.all_gather(message, like)
        self._kept.extend(enumerate(gathered))
        return gathered


def excess(words):
    """Return by how many standard deviations the chi-squared statistic of bytes exceeds that of uniform ones."""
    content = words.contiguous().view(torch.uint8)
    expected = len(content) / 256
    statistic = float(((torch.bincount(content.int(), minlength=256) - expected) ** 2).sum() / expected)
    return (statistic - 255) / (2 * 255) ** 0.5


@pytest.mark.slow
def test_the_server_can_decode_no_update_from_all_that_it_receives(monkeypatch):
    """Its transcript has one message a group and step: uniform bytes without a key from every other group."""
    received, keys, plain, steps = [], {}, {}, 20
    agree, encode = module.agree_on_keys, FixedPoint.encode

    async def agree_and_keep(node, roles):
        keys[node.rank] = await agree(node, roles)
        return keys[node.rank]

    def encode_and_keep(self, values):
        words = encode(self, values.clone())
        plain[tuple(words.tolist())] = words
        return words

    monkeypatch.setattr(module, "agree_on_keys", agree_and_keep)
    monkeypatch.setattr(FixedPoint, "encode", encode_and_keep)
    run(steps=steps, wrap=lambda node: Transcript(node, received) if node.rank == SERVER else node)
    messages = [(src // 3, message) for src, (message,) in received if message.dtype == torch.int32]
    assert [group for group, _ in messages] == [0, 1, 2, 3, 4] * steps
    assert keys[SERVER] is None
    # All else is short: keys, sealed secrets, digests, parts of seeds, and one masked inner product per worker.
    assert all(len(message) <= 240 for _, (message,) in received if message.dtype != torch.int32)
    assert excess(torch.cat(list(plain.values()))) > 100
    assert abs(excess(torch.cat([message for _, message in messages]))) < 8

    def opened(helpers):
        """Remove the masks of group 2 with the keys of one worker of each of some groups."""
        found = []
        for number, message in enumerate(message for group, message in messages if group == 2):
            streams = [
                (
                    derive_key(keys[3 * other].keys[2], "update", number, 0, "of groups", *range(5)),
                    -1 if other > 2 else 1,
                )
                for other in helpers
            ]
            found.append(Masks(tuple(streams)).add(message))
        return found

    assert all(tuple(each.tolist()) in plain for each in opened([0, 1, 3, 4]))
    for missing in (0, 1, 3, 4):
        without = opened([each for each in (0, 1, 3, 4) if each != missing])
        assert not any(tuple(each.tolist()) in plain for each in without)
        assert abs(excess(torch.cat(without))) < 8


@pytest.mark.integration
def test_a_server_that_sends_different_sums_to_a_group_cannot_compare_their_inner_products(monkeypatch):
    received, plain, compute = [], [], exchange_module.inner_products

    def compute_and_keep(words, seed):
        plain.append(compute(words, seed))
        return plain[-1]

    monkeypatch.setattr(exchange_module, "inner_products", compute_and_keep)
    with pytest.raises(RunError, match="the server, has sent a sum"):
        run(wrap=lambda node: WrongSums(Transcript(node, received), plus_one, (4,)) if node.rank == SERVER else node)
    sent = {src: message for src, (message,) in received if message.dtype == torch.int64}
    known = {tuple((one - other).tolist()) for one in plain for other in plain}
    assert torch.equal(sent[3], sent[5])
    assert tuple((sent[3] - sent[4]).tolist()) not in known


@pytest.mark.integration
def test_equal_updates_look_different_in_every_step_and_run():
    """With a learning rate of 0, all batches of a step would give equal messages without masks."""
    received = []
    for _ in range(2):
        run(
            batch="full",
            optimizer=Optimizer("sgd", {"lr": 0.0}),
            wrap=lambda node: Transcript(node, received) if node.rank == SERVER else node,
        )
    digests = {
        bytes(message.tolist())
        for _, (message,) in received
        if message.dtype == torch.int32
        for message in [message.view(torch.uint8)]
    }
    assert len(digests) == 2 * STEPS * 5


@pytest.mark.parametrize(
    ("size", "s", "hint"), [(15, 1, 16), (5, 1, 10), (1, 0, 4), (3, 0, 4), (17, 1, 16), (18, 1, 19), (16, 2, None)]
)
def test_the_nearest_number_of_ranks_is_proposed(size, s, hint):
    if hint is None:
        assert make_plan(partial(blind_vote, s=s), size).trainers == size - 1
    else:
        with pytest.raises(RecipeError, match=f"hint: workers = {hint}$"):
            make_plan(partial(blind_vote, s=s), size)


@pytest.mark.parametrize(
    ("exchange", "more", "message"),
    [
        (Exchange(TopK(0.1)), {}, "leave out"),
        (Exchange(aggregator=median), {}, "leave out .aggregator"),
        (Exchange(), {"largest": 1e9}, "largest = 8"),
        (Exchange(), {"largest": 0.0}, "largest = 8"),
        (Exchange(), {"screen": 1.0}, "screen = 3"),
    ],
)
def test_what_does_not_fit_is_refused_before_the_run(exchange, more, message):
    with pytest.raises(RecipeError, match=message):
        make_plan(partial(blind_vote, **more), 16, exchange=exchange)


def test_an_update_out_of_range_stops_the_run():
    with pytest.raises(
        RunError, match=r"step 1: an entry of a group's update is 0.08\d+, and .*\nhint: largest = 0.18 in"
    ):
        run(largest=0.001)
    with pytest.raises(RunError, match=r"an entry of a group's update is nan, .*\nhint: a smaller learning rate"):
        encode_update(FixedPoint(32, 8.0, 5), torch.tensor([1.0, torch.nan]))


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers", "without_reports")
def test_simulated_and_real_workers_end_with_the_same_bits(tmp_path):
    (tmp_path / "robust").mkdir()
    program = {"name": "blind_vote", "steps": 4, "batch": 4}
    changes = {"program": program, "adversary": {"ranks": [1, 3, 8]}}
    recipe = load(write_recipe(tmp_path, changes, "robust/blind_vote"))
    simulated = runs.simulate(recipe, 10, tmp_path / "simulated")
    real = runs.processes(recipe, 10, tmp_path / "real")
    honest = load(write_recipe(tmp_path, changes | {"attack": None, "adversary": None}, "robust/blind_vote"))
    assert runs.simulate(honest, 10, tmp_path / "honest")["parameters_sha256"] == simulated["parameters_sha256"]
    assert real["parameters_sha256"] == simulated["parameters_sha256"]
    assert real["bytes"] == simulated["bytes"]


DIES = """
import os
import signal
from pathlib import Path

import torch
from torch import distributed, nn
from torch.nn import functional

from quorate.core.prng import Rand
from quorate.tasks import Data, Task

calls = 0


def loss(output, y):
    global calls
    calls += 1
    if calls == 14 and distributed.is_initialized() and distributed.get_rank() == 4:
        Path(__file__).with_name("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return functional.cross_entropy(output, y)


def blobs():
    y = torch.arange(90) % 3
    x = y[:, None] + torch.randn(90, 4, generator=Rand(0).fold("x").generator())
    return Task(lambda: nn.Linear(4, 3), loss, Data(x, y), Data(x, y))
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers", "without_reports")
def test_a_killed_worker_changes_no_bit(tmp_path):
    (tmp_path / "dies.py").write_text(DIES)
    changes = {
        "program": {"name": "blind_vote", "steps": 12, "batch": 4},
        "task": {"name": "dies.py:blobs"},
        "attack": None,
        "adversary": None,
    }
    recipe = load(write_recipe(tmp_path, changes, "robust/blind_vote"))
    whole = runs.simulate(recipe, 10, tmp_path / "whole")
    assert runs.processes(recipe, 10, tmp_path / "killed")["parameters_sha256"] == whole["parameters_sha256"]
    assert (tmp_path / "died").exists()


def test_a_recipe_s_check_says_who_can_read_what(tmp_path):
    lines = dict(summary(load(write_recipe(tmp_path, {}, "robust/blind_vote"))))
    assert lines["visible"] == "the sum of all updates only, to whoever aggregates"
    assert lines["server"].startswith("rank 15; it sees digests, masked updates and their sum")


@pytest.mark.integration
def test_the_base_attack_is_honest():
    assert_same(run(adversary=attacked_by(Attack())), run())
