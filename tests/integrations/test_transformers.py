from __future__ import annotations

from contextlib import nullcontext

import pytest

from quorate.core.errors import QuorateError
from quorate.integrations.transformers import distribute
from tests.integrations.launch import in_tiers, require_cases_pass
from tests.integrations.small_trainer import make_trainer, replace_distributed
from tests.loops.work.stand_ins import Worker


@pytest.fixture
def distributed():
    with replace_distributed() as distributed:
        yield distributed


@pytest.mark.processes
@in_tiers("ci", "release")
def test_the_cases_of_trainer_trl_and_accelerate_pass_on_two_processes(tmp_path, tiers):
    require_cases_pass("transformers_cases", tmp_path, tiers=tiers)


@pytest.mark.parametrize(
    ("processes", "settings", "steps", "uses_clock"),
    [
        (1, {"split_work": True}, None, False),
        (2, {"split_work": True}, 2, True),
        (2, {}, None, False),
        (1, {"federation": "invitation.json"}, 2, False),
        (1, {"federation": "invitation.json", "split_work": True, "steps": 9}, 9, True),
    ],
)
def test_the_loop_gets_the_length_and_the_clock_where_it_needs_them(
    distributed, tmp_path, monkeypatch, processes, settings, steps, uses_clock
):
    trainer = make_trainer(tmp_path, max_steps=2)
    with monkeypatch.context() as patch:
        patch.setattr(type(trainer.args), "world_size", processes)
        distribute(trainer, "local_sgd", period=4, **settings)
    trainer.train()
    assert distributed.arguments.get("steps") == steps
    assert distributed.loop.clock.is_used == uses_clock
    assert distributed.loop.is_adapted
    assert distributed.reports == [{"loss": 3 if "federation" in settings else None}] * 2


@pytest.mark.parametrize(("settings", "last"), [({}, 1), ({"split_work": True, "steps": 4}, 4)])
def test_a_trainer_saves_and_stops_when_its_federation_is_over(distributed, tmp_path, monkeypatch, settings, last):
    monkeypatch.setattr(Worker, "is_over", True)
    trainer = make_trainer(tmp_path)
    distribute(trainer, "local_sgd", period=4, federation="invitation.json", **settings).train()
    assert trainer.state.global_step == last
    assert trainer.events[0] == (last, last / 13, "save")


def test_a_single_process_trains_without_a_loop(distributed, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("quorate.integrations.transformers.distributed", lambda *_, **__: nullcontext())
        trainer = distribute(make_trainer(tmp_path, max_steps=1))
    assert trainer.train().global_step == 1


def test_split_work_must_be_a_bool(distributed, tmp_path):
    with pytest.raises(QuorateError, match="True or False"):
        distribute(make_trainer(tmp_path), split_work=1)
