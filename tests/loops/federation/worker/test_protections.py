from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch.optim import SGD, Adagrad, Adam

from quorate.core.errors import QuorateError
from quorate.core.keys import Signer
from quorate.loops.federation.audits.periods import OPENING
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.federation.member.model_parts import ModelParts
from quorate.loops.federation.setup import Settings
from quorate.loops.federation.worker import protections
from quorate.loops.step.watched import WatchedScript
from quorate.privacy.secure_aggregation.common.vaults import identity
from quorate.programs.rounds.messages import Hello, Packet, Question, Reply, Schedule
from tests.loops.federation.worker.stand_ins import DPOptimizer, Group, make_model

HELLO = Hello(process=7, checksum=1, crc=2, generators=(3, 4), samplers=5)


def start(kind=SGD, steps_before=0, has_noise=False, bundle=None, **settings):
    model = make_model()
    optimizer = kind(model.parameters())
    for _ in range(steps_before):
        model.weight.grad = torch.ones_like(model.weight)
        optimizer.step()
    script = WatchedScript(model, DPOptimizer(optimizer) if has_noise else optimizer, sends_gradients=False)
    parts = ModelParts(model, [optimizer], Settings(**settings))
    audited = SimpleNamespace(model=model, optimizer=optimizer, steps=None) if "audits" in settings else None
    own = protections.Protections(script, parts, audited, print)
    with ExitStack() as stack:
        own.start(Invitation(SimpleNamespace(bundle=bundle, name="north", ca=b""), False), [], stack)
    return own


@pytest.fixture
def audits(monkeypatch):
    """Replace the replayable steps, and return the packer that makes them."""
    packer = SimpleNamespace(open=lambda request: {"opened": request}, tolerances=[])

    def make_packer(inner, *_):
        packer.inner = inner
        return packer

    trainee = SimpleNamespace(require_repeatable=packer.tolerances.append)
    monkeypatch.setattr(protections, "Loop", SimpleNamespace)
    monkeypatch.setattr(protections, "Trainee", lambda *_: trainee)
    monkeypatch.setattr(protections, "AuditedPacker", make_packer)
    monkeypatch.setattr(protections, "load_signer", lambda *_, **__: Signer(bytes(32)))
    return packer


def join_audited(process, group=None, audits=0.5, **changes):
    fields = {"model": process.model, "optimizer": process.optimizers[0], "steps": 1000}
    return process.join(group, audits=audits, tolerance=0.125, audited=SimpleNamespace(**fields | changes))


@pytest.mark.parametrize(
    ("settings", "sent", "hides_seeds"),
    [
        ({}, {"samples", "first_batch", "scale"}, False),
        ({"secure_aggregation": True}, {"samples"}, False),
        ({"has_noise": True}, set(), True),
        ({"audits": 0.5}, set(), True),
    ],
)
def test_each_protection_withholds_what_depends_on_the_data_or_the_seeds(audits, heap, settings, sent, hides_seeds):
    own = start(**settings)
    numbers = {"0.last_epoch": 4, "0.best": 0.25}
    fields = own.withhold({"samples": 8, "first_batch": 9, "scale": 1.0, "schedule": Schedule(step=4, numbers=numbers)})
    assert fields.pop("schedule") == Schedule(step=4, numbers={"0.last_epoch": 4} if settings else numbers)
    assert fields.keys() == sent
    hello = own.introduce(HELLO, 1)
    assert (hello.generators, hello.samplers) == (((), 0) if hides_seeds else ((3, 4), 5))
    assert bool(hello.holder) == ("secure_aggregation" in settings)


@pytest.mark.parametrize("kind", [partial(SGD, momentum=0.9), Adagrad])
@pytest.mark.parametrize("steps", [0, 1])
def test_masks_hide_the_checksums_of_a_model_that_the_worker_has_trained_alone(kind, steps):
    own = start(kind, steps, secure_aggregation=True)
    hello = own.introduce(HELLO, 1)
    assert (hello.checksum, hello.crc) == ((0, 0) if steps else (1, 2))
    assert hello.holder
    assert own.introduce(HELLO.model_copy(update={"version": 0}), 1).checksum == 1


def test_a_holder_keeps_its_key_until_it_gets_another_number():
    own = start(secure_aggregation=True)
    first, again, renumbered = (own.introduce(HELLO, each).holder for each in (1, 1, 2))
    assert first == again != renumbered


def test_members_need_the_workers_own_key_beside_its_invitation(tmp_path):
    bundle = tmp_path / "anna.json"
    members = ("ab" * 32,)
    with pytest.raises(QuorateError, match="a key beside its invitation"):
        start(members=members)
    (tmp_path / "anna-home").mkdir()
    with pytest.raises(QuorateError, match="has no key"):
        start(bundle=bundle, members=members)
    key = identity(tmp_path / "anna-home").public.hex()
    with pytest.raises(QuorateError, match=f"lacks this worker's own key, {key}"):
        start(bundle=bundle, members=members)
    assert key in start(bundle=bundle, members=(*members, key), secure_aggregation=True).introduce(HELLO, 1).holder


@pytest.mark.parametrize("is_protected", [False, True])
def test_a_worker_answers_only_the_questions_of_its_own_protections(audits, monkeypatch, is_protected):
    monkeypatch.setattr(protections.Holder, "reply", lambda _, topic, request: {topic: request})
    own = start(secure_aggregation=True, audits=0.5) if is_protected else start()
    packer = own.make_packer(1)
    assert isinstance(packer.inner if is_protected else packer, protections.MaskingPacker) == is_protected
    for topic, name in [("sum", "sum"), ("survivors", "survivors"), (OPENING, "opened"), ("keys", None)]:
        expected = Packet(Reply(number=6, refusal="this worker answers no such question"))
        if is_protected and name:
            expected = Packet(Reply(number=6), {name: "request"})
        assert own.answer(Question(number=6, topic=topic), "request") == expected


def test_audits_refuse_what_an_auditor_cannot_replay(audits, make_process, monkeypatch):
    for changes, says in [
        ({"audits": 0}, "need each other"),
        ({"steps": 999}, "another model"),
        ({"model": make_model()}, "another model"),
        ({"optimizer": None}, "another model"),
        ({"group": Group()}, "one process"),
    ]:
        with pytest.raises(QuorateError, match=says):
            join_audited(make_process(), **changes)
    with pytest.raises(QuorateError, match="need each other"):
        make_process().join(audits=0.5)
    with pytest.raises(QuorateError, match="secret noise"):
        start(has_noise=True, audits=0.5)
    monkeypatch.setattr(protections, "_MOST_AUDITED_BYTES", 3 * 8)
    start(audits=0.5)
    monkeypatch.setattr(protections, "_MOST_AUDITED_BYTES", 3 * 8 - 1)
    with pytest.raises(QuorateError, match="audits take up to"):
        start(audits=0.5)


def test_an_audited_step_has_the_scripts_rate_and_ends_after_its_function(audits, make_process):
    def take_step(step, common, on_load):
        change = process.step(ends_run=step == 5)
        process.signal.interrupt()
        return step, round(change, 6), len(process.rounds.updates)

    audits.take_step = take_step
    process = make_process(step=4, warms_up=True, has_predecessor=True, schedule=Schedule(step=3, rates=(0.125,)))
    process.optimizers = [Adam(process.model.parameters(), 0.5)]
    steps = join_audited(process).loop.train()
    assert [next(steps, None) for _ in range(3)] == [(4, 0.5, 0), (5, 0.5, 1), None]
    assert audits.tolerances == [0.125]


@pytest.mark.parametrize("updates", [0, 2])
def test_only_the_audited_function_may_update_and_exactly_once(audits, make_process, updates):
    process = join_audited(make_process())
    with pytest.raises(QuorateError, match="exactly once"):
        process.step()
    audits.take_step = lambda *_: [process.step() for _ in range(updates)]
    with pytest.raises(QuorateError, match="exactly once"):
        next(process.loop.train())


def test_opacus_within_the_loop_is_refused_at_the_first_step(make_process):
    process = make_process().join()
    process.model.bias.summed_grad = None
    with pytest.raises(QuorateError, match="adds no noise"):
        process.step()


def test_with_opacus_only_the_server_may_change_a_buffer(make_process):
    process = make_process()
    process.model.register_buffer("running_mean", torch.zeros(1))
    process.optimizers = [DPOptimizer(process.optimizers[0])]
    parts = process.join().rounds.parts
    parts.write_extras({"statistics": torch.tensor([3.0])})
    assert parts.read_extras()["statistics"].tolist() == [3]
    process.model.running_mean += 1
    with pytest.raises(QuorateError, match="has no noise"):
        parts.read_extras()
    with pytest.raises(QuorateError, match="has no noise"):
        parts.write_extras({"statistics": torch.tensor([3.0])})
