"""Spot checks on a virtual clock; QUORATE_ALL_CASES=1 runs 100 honest runs, and 100 with a cheat."""

from __future__ import annotations

import itertools
import random
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
import torch
from scipy.stats import binomtest

import quorate
from quorate import proofs
from quorate.core.errors import QuorateError
from quorate.core.keys import Signer, Unsealer
from quorate.core.prng import Rand
from quorate.loops.federation.audits import draws, packer
from quorate.loops.federation.audits.auditor import Auditor
from quorate.loops.federation.audits.packer import AuditedPacker
from quorate.loops.federation.server.guarded import find_role_problem
from quorate.programs.rounds.messages import Hello, Packet, Reply
from quorate.runs.federation.auditor import AuditedClient
from tests.integrations.launch import require_cases_pass
from tests.loops.federation.audited import (
    PERIOD,
    STEPS,
    agreed,
    flip_labels,
    forge_state,
    forge_statistics,
    skip_work,
    take_step,
)
from tests.loops.federation.histories import ALL_CASES
from tests.loops.federation.machines import require_same
from tests.loops.federation.virtual import World, make_keys

pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
KEY = Unsealer(bytes(range(32)))
WORKERS = 4
SETTINGS = {
    "program": "local_sgd",
    "period": PERIOD,
    "audits": 1.0,
    "auditor": {"name": "lab", "key": KEY.public.hex()},
}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def work(machine, step=take_step, dtype=torch.float32, seconds=1.0, **settings):
    training = agreed(Path(str(machine.number)), step, dtype)
    with quorate.distributed(training.model, training.optimizer, audited=training, **SETTINGS | settings) as loop:
        for loss in loop.train():
            quorate.log(loss=loss)
            training.model.eval()
            machine.sleep(seconds)
    return training.model.state_dict()


def audit(machine, federation, dtype, keys):
    clients = [AuditedClient(number=number, key=key, data=Path(str(number))) for number, key in enumerate(keys)]
    auditor = Auditor(partial(agreed, dtype=dtype), clients, KEY)
    machine.hello = Hello(process=0, auditor=KEY.public.hex())
    assert find_role_problem(machine.world.setup, auditor.setup, 9, "lab", machine.hello) is None
    assert "its name" in find_role_problem(machine.world.setup, auditor.setup, 9, "w0", machine.hello)
    machine.connect()
    auditor.serve(machine)


def start(world, step=take_step, dtype=torch.float32, seconds=1.0, arrival=0.5, known=lambda keys: keys, **settings):
    """Start the workers, of which the last one has the given step, and the auditor."""
    keys = make_keys(WORKERS)
    for number in range(WORKERS - 1):
        world.start(work, number, workers=WORKERS, dtype=dtype, **settings)
    world.start(work, WORKERS - 1, workers=WORKERS, dtype=dtype, step=step, seconds=seconds, **settings)
    return world.start(audit, 8, at=arrival, dtype=dtype, keys=known(keys))


@pytest.mark.slow
@pytest.mark.parametrize("masks", [False, True])
def test_honest_workers_are_confirmed_and_train_as_by_hand(world, masks):
    auditor = start(world, secure_aggregation=masks, codec="identity", arrival=50)
    *states, _ = world.run()
    assert sum(each.endswith("is confirmed") for each in auditor.lines) == WORKERS * STEPS // PERIOD
    assert not world.problems
    trainings = [agreed(Path(str(number))) for number in range(WORKERS)]
    mean = trainings[0].model.state_dict()
    for first in range(0, STEPS, PERIOD):
        for number, each in enumerate(trainings):
            for x, y in each.batches(first, first + PERIOD, Rand(0).fold("worker", number + 1)):
                take_step(each.model, each.optimizer, x, y)
        mean = {
            name: (sum(each.model.state_dict()[name] for each in trainings) / WORKERS).to(like)
            for name, like in mean.items()
        }
        for each in trainings:
            each.model.load_state_dict(mean)
    require_same(states, mean, 1e-4)


@pytest.mark.promise
@pytest.mark.parametrize(("masks", "tolerance"), [(False, 0.0), (True, 0.01)])
@pytest.mark.parametrize("cheat", [skip_work, flip_labels, forge_state, forge_statistics])
def test_a_cheat_is_excluded_before_its_update_counts(world, cheat, masks, tolerance):
    auditor = start(world, cheat, secure_aggregation=masks, tolerance=tolerance)
    world.run()
    assert [each[:2] for each in world.problems] == [(3, "excluded")]
    assert world.count_steps() == dict.fromkeys(range(3), STEPS)
    assert sum("relative error" in each for each in auditor.lines) == 1


@pytest.mark.slow
def test_a_forged_change_is_found_although_its_optimizer_is_right():
    def shift(model, optimizer, x, y):
        loss = take_step(model, optimizer, x, y)
        model[3].bias.data += 0.02 * (optimizer.state[model[3].bias]["step"] == PERIOD)
        return loss

    for masks in (False, True):
        with pytest.MonkeyPatch.context() as patch:
            world = World(patch)
            auditor = start(world, shift, secure_aggregation=masks)
            world.run()
        assert sum("confirmed: its change has" in each for each in auditor.lines) == 1


@pytest.mark.integration
def test_an_exclusion_outlasts_the_worker_and_the_server(world):
    start(world, known=lambda keys: [*keys[:3], keys[0]])
    world.at(2.5, lambda: world.crash(1))
    world.start(work, 3, at=4.0, workers=WORKERS)
    world.run()
    assert [worker for worker, kind, _ in world.problems if kind == "excluded"] == [3, 3]


@pytest.mark.integration
def test_a_worker_that_evades_an_audit_gets_no_further_update_past_one(world, monkeypatch):
    def refuse(packet):
        return (
            Packet(packet.header.model_copy(update={"refusal": "no"})) if isinstance(packet.header, Reply) else packet
        )

    monkeypatch.setattr(draws, "draw", lambda _: not world.rounds)
    start(world, flip_labels)
    world.machines[3].tamper = refuse
    world.run(raises=False)
    assert world.count_steps() == dict.fromkeys(range(3), STEPS)


@pytest.mark.slow
@pytest.mark.parametrize(("commitment", "kind"), [(None, "excluded"), ("ab", "fault")])
def test_a_state_that_is_forged_between_periods_is_found(world, monkeypatch, commitment, kind):
    pack = AuditedPacker.pack

    def forge(self, *arguments):
        upload = pack(self, *arguments)
        if self._worker == 4 and not world.rounds:
            self._next = ({name: 2 * each for name, each in self._next[0].items()}, commitment or self._next[1])
        return upload

    monkeypatch.setattr(AuditedPacker, "pack", forge)
    start(world)
    world.run()
    assert [each[:2] for each in world.problems] == [(3, kind)]
    assert 3 not in world.rounds[1].steps


@pytest.mark.integration
def test_a_period_that_begins_with_other_weights_than_it_claims_is_found(world, monkeypatch):
    take_own_step = AuditedPacker.take_step
    digest = packer.digest_of_state

    def double(self, step, common, on_load):
        if self._worker == 4:
            common = {name: 2 * each for name, each in common.items()}
        return take_own_step(self, step, common, on_load)

    # It uploads last, so the first digest is that of the run's initial model.
    digests = []

    def claim_first(model):
        digests.append(digest(model))
        return digests[-1 if world.rounds else 0]

    monkeypatch.setattr(AuditedPacker, "take_step", double)
    monkeypatch.setattr(packer, "digest_of_state", claim_first)
    auditor = start(world, seconds=1.01)
    world.run()
    assert [each[:2] for each in world.problems] == [(3, "excluded")]
    assert sum("other states than it has committed to" in each for each in auditor.lines) == 1


def test_draws_have_their_probability():
    assert sum(draws.draw(0.2) for _ in range(10_000)) == pytest.approx(2000, abs=280)  # seven deviations


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100 if ALL_CASES else 10))
def test_no_failure_gets_an_honest_worker_accused(world, seed):
    chance = random.Random(seed)
    settings = {"secure_aggregation": seed % 2 == 1, "program": chance.choice(["local_sgd", "diloco"])}
    settings["dtype"] = chance.choice([torch.float32, torch.float64, torch.bfloat16])
    auditor = start(world, seconds=chance.choice([1.0, 1.5, 9.0, 15.0]), **settings)

    def replace():
        world.machines[1].kill()
        world.start(work, 1, at=world.now + 1, workers=WORKERS, **settings)

    failures = [replace, partial(world.crash, 1), partial(world.crash, 1, False), partial(auditor.cut, 3)]
    for each in chance.sample([*failures, partial(world.machines[2].cut, 20)], 2):
        world.at(chance.choice([1, 2, 3, 5]) + 0.02 * chance.random(), each)
    world.run()
    assert auditor.lines
    assert all(each.endswith("is confirmed") for each in auditor.lines)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_cheat_is_found_with_the_stated_probability():
    forged = found = 0
    for seed in range(100 if ALL_CASES else 12):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("secrets.SystemRandom", partial(lambda same: same, random.Random(seed)))
            world = World(patch)
            start(world, (skip_work, flip_labels)[seed % 2], secure_aggregation=seed % 4 > 1, audits=0.3)
            world.run()
        found += len(world.problems)
        forged += len(world.problems) + sum(3 in each.steps for each in world.rounds)
    print(f"found {found} of {forged} forged updates")
    assert binomtest(found, forged, 0.3).pvalue > 0.01


def step_twice(*arguments):
    take_step(*arguments)
    return take_step(*arguments)


def count_calls(model, optimizer, x, y, calls=itertools.count()):  # noqa: B008
    return take_step(model, optimizer, x.roll(next(calls)), y)


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"step": step_twice}, "exactly once"),
        ({"step": count_calls}, "same two steps"),
        ({"overlap": 1}, "without `fragments` and `overlap`"),
        ({"auditor": None}, "federation key lab.json --auditor"),
        ({"audits": 0, "auditor": None}, "need each other"),
    ],
)
def test_what_an_auditor_cannot_replay_is_refused(world, settings, says):
    make_keys(1)
    world.start(work, 0, **settings)
    with pytest.raises(QuorateError, match=says):
        world.run()


@pytest.mark.parametrize("order", [1, -1])
def test_any_other_recording_is_refused_before_its_first_step(world, order):
    def record(machine, federation):
        own = agreed(Path("0"))
        contexts = [
            quorate.distributed(own.model, own.optimizer, "auto", federation=federation),
            proofs.record(
                own.model,
                own.optimizer,
                own.data,
                steps=4,
                batch=4,
                out="proof",
                signer=Signer(bytes(32)),
                initialize="keep",
            ),
        ]
        with ExitStack() as stack:
            _, batches = [stack.enter_context(each) for each in contexts[::order]][::order]
            next(iter(batches))

    world.start(record, 0)
    with pytest.raises(QuorateError, match="no verifier could replay"):
        world.run()


@pytest.mark.slow
@pytest.mark.processes
def test_masks_and_audits_on_real_processes(tmp_path, monkeypatch):
    monkeypatch.undo()
    require_cases_pass("trust_cases", tmp_path, package="loops.federation", ranks=1)
