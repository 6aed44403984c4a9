from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file

import tests.released
from quorate.core.errors import RunError
from quorate.core.trees import flatten, map_tree
from quorate.engines.grpc.server_storage import ServerStore
from quorate.loops.federation.server import storage
from quorate.loops.federation.server.earlier_models import EarlierModels
from quorate.loops.federation.server.steering import export_model
from quorate.loops.federation.server.storage import StateWriter, load_run
from tests.loops.federation.server.stand_ins import make_saved

RELEASED = Path(tests.released.__file__).with_name("v0_5")


@pytest.fixture
def store(tmp_path):
    """The store of a federation that version 0.5 has stopped after three rounds."""
    source = min(RELEASED.glob("**/*int4*/federation/server.sqlite")).parent
    with closing(ServerStore(shutil.copytree(source, tmp_path / "federation"))) as opened:
        yield opened


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=100.0)
    monkeypatch.setattr(storage, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


def test_an_export_has_the_model_of_the_step_that_is_asked_for(store, tmp_path):
    saved = load_run(store)
    zeros = map_tree(torch.zeros_like, saved.state["model"])
    EarlierModels(tmp_path / "federation").add(advance(saved, -2).record, zeros)
    for step, is_zero in ((4, True), (None, False)):
        assert f"of step {step or 12}" in export_model(tmp_path, step, tmp_path / "out")[0]
        assert any(each.any() for each in load_file(tmp_path / "out").values()) != is_zero


def advance(saved, rounds):
    version = saved.record.version + rounds
    return saved._replace(record=saved.record.model_copy(update={"version": version, "step": 4 * version}))


def test_a_run_of_0_5_keeps_its_momentum_and_residual_and_is_stored_anew(store):
    old = store.checkpoint()
    saved = load_run(store)
    assert (saved.record.version, saved.record.step, saved.record.pace.cycle) == (3, 12, 4)
    assert saved.record.workers == [each + 1 for each in old.facts["workers"]]
    for name in ("outer", "downlink"):
        assert old.state[name]
        torch.testing.assert_close(saved.state[name]["0"], old.state[name], rtol=0, atol=0)
    with closing(StateWriter(store)) as writer:
        writer.store(saved)
    again = load_run(store)
    assert again._replace(state={}) == saved._replace(state={})
    torch.testing.assert_close(flatten(again.state), flatten(saved.state), rtol=0, atol=0)


@pytest.mark.parametrize(("streams", "interval"), [(True, 10), (False, 1)])
def test_frequent_rounds_are_stored_by_time(store, clock, streams, interval):
    saved = load_run(store)
    versions = []
    with closing(StateWriter(store)) as writer:
        for rounds, seconds in enumerate((0, 0.9 * interval, 0.2 * interval, 0.5 * interval), 1):
            clock.now += seconds
            expected = saved.state["model"]["parameters"].clone()
            writer.store_if_due(advance(saved, rounds), streams)
            saved.state["model"]["parameters"] += 1  # as the next round does
            writer.flush()
            versions.append(load_run(store).record.version)
            if rounds == 3:
                assert torch.equal(load_run(store).state["model"]["parameters"], expected)
        assert versions == [4, 4, 6, 6]
        writer.store(advance(saved, 4))
    assert load_run(store).record.version == 7


def test_writing_takes_at_most_a_twentieth_of_the_time(store, clock, monkeypatch):
    saved = load_run(store)
    commit = store.commit
    versions = []
    with closing(StateWriter(store)) as writer, monkeypatch.context() as patch:
        patch.setattr(store, "commit", lambda *args: (commit(*args), setattr(clock, "now", clock.now + 2)))
        for rounds, now in enumerate((100, 139, 141), 1):
            clock.now = now
            writer.store_if_due(advance(saved, rounds), streams=False)
            versions.append(load_run(store).record.version)
    assert versions == [4, 4, 6]


@pytest.mark.integration
def test_a_large_state_is_stored_at_a_fixed_rate_of_bytes_however_many_rounds_there_are(store, clock, monkeypatch):
    saved = load_run(store)
    monkeypatch.setattr(storage, "_DISK_RATE", sum(each.nbytes for each in flatten(saved.state).values()) / 30)
    versions = set()
    with closing(StateWriter(store)) as writer:
        for rounds in range(1, 51):
            clock.now += 2
            writer.store_if_due(advance(saved, rounds), streams=False)
            versions.add(load_run(store).record.version)
    assert len(versions) == 4


def test_a_stopped_stream_is_stored_with_its_codecs_remainder(store, clock):
    saved = advance(load_run(store), 1)
    saved = saved._replace(state={**saved.state, "exact": torch.ones(3)})
    with closing(StateWriter(store)) as writer:
        writer.store_if_due(saved, streams=True)
        writer.flush()
        assert "exact" not in load_run(store).state
        writer.store(saved)
    assert "exact" in load_run(store).state


def test_a_full_disk_ends_the_run_although_a_thread_writes(store, monkeypatch):
    def fail(*_):
        raise OSError("no space")

    saved = load_run(store)
    monkeypatch.setattr(store, "commit", fail)
    with closing(StateWriter(store)) as writer:
        writer.store_if_due(advance(saved, 1), streams=True)
        writer._writing.exception()
        with pytest.raises(OSError, match="no space"):
            writer.store_if_due(advance(saved, 2), streams=True)


def test_a_later_format_is_refused(store, monkeypatch):
    saved = load_run(store)
    with closing(StateWriter(store)) as writer, monkeypatch.context() as patch:
        patch.setattr(storage, "_FORMAT", 3)
        writer.store(saved)
    with pytest.raises(RunError, match="a later version"):
        load_run(store)


def test_a_model_is_kept_after_each_tenth_of_the_forecast_steps(tmp_path, clock):
    earlier = EarlierModels(tmp_path)
    with closing(StateWriter(None, earlier)) as writer:
        for step in (4, 8, 12):
            clock.now += 1
            writer.keep_if_due(make_saved(step, clock=step + 40), False)  # its clock is at 100 after 60 steps
    assert earlier.list_steps() == [4, 12]
