from __future__ import annotations

import json
import os
import re
import shutil
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import tomli_w
import torch
import torch.distributed as dist
from safetensors.torch import load_file

from quorate.engines.elastic import worker
from quorate.engines.elastic.failure_detector import FailureDetector, MembershipView
from quorate.engines.elastic.membership import Coordinator, Epoch, Member
from quorate.engines.elastic.node import EpochEnded, nothing_committed
from quorate.engines.elastic.store_client import Unreachable
from quorate.engines.elastic.worker import ElasticWorker, Settings
from quorate.engines.processes import links
from quorate.runs import elastic_coordinator, run_folder
from tests.commands import kill, output_of, result, started, until
from tests.engines.elastic import tally

pytestmark = [pytest.mark.processes, pytest.mark.torchft]
SLOW = {"SECONDS_PER_LOSS": 0.05, "OMP_NUM_THREADS": 1}
# With `FAST`: a run must last until a new worker has imported PyTorch and joined, however busy this machine is.
SLOWER = SLOW | {"SECONDS_PER_LOSS": 0.3}


def recipe_in(place: Path, steps: int, program: str = "tally.py:hashed", **processes: Any) -> Path:
    """Write a recipe of the tally beside it."""
    shutil.copy(tally.__file__, place / "tally.py")
    whole = {
        "seed": 1,
        "task": {"name": "tally.py:tally"},
        "program": {"name": program, "steps": steps, "batch": 8},
        "optimizer": {"name": "sgd", "lr": 1.0},
        "processes": processes,
        "record": {"metrics": 5, "evaluate": 20, "checkpoint": 10},
    }
    (place / "hashes").mkdir()
    path = place / "recipe.toml"
    path.write_text(tomli_w.dumps(whole))
    return path


def members(run: Path) -> dict[int, int]:
    """Return the process ids of a run's first workers, by number."""
    found = {}
    address = run_folder.read(run).get("address", "none").encode()
    for place in Path("/proc").glob("[0-9]*"):
        try:
            words = (place / "cmdline").read_bytes().split(b"\0")
            alive = (place / "stat").read_text().rpartition(")")[2].split()[0] != "Z"
        except OSError:
            continue
        if b"member" in words and address in words and alive:
            found[int(words[words.index(b"--number") + 1])] = int(place.name)
    return found


def step_of(run: Path) -> int:
    """Return the step of the last line of a run's metrics."""
    path = run / "metrics.jsonl"
    lines = path.read_text().splitlines() if path.exists() else []
    return int(json.loads(lines[-1])["step"]) if lines else 0


def count_of(run: Path, what: str) -> int:
    """Return the number of a run's events of a kind."""
    return sum(what in each for each in elastic_coordinator.read_events(run))


def has_joined(run: Path) -> bool:
    """Return whether a worker has joined a run after its start."""
    return any(each.get("joined") for each in elastic_coordinator.read_events(run))


def require_exact(run: Path, result: dict[str, Any]) -> None:
    """Check that each sample was used at most once, in steps whose weights sum to 1."""
    used = -load_file(run / "parameters.safetensors")["used"].double()
    assert float(used.sum()) == pytest.approx(result["steps"], abs=1e-3)
    assert int((used > 0).sum()) == result["samples"]


@pytest.mark.slow
def test_each_sample_is_used_once_though_workers_fail_and_join(tmp_path):
    recipe, run = recipe_in(tmp_path, 120), tmp_path / "run"
    variables = SLOWER | {"HASHES": tmp_path / "hashes", "FAST": tmp_path / "fast"}
    with started("run", recipe, "--workers", 3, "--elastic", "--out", run, "--json", **variables) as process:
        until(lambda: step_of(run) >= 10)
        kill(members(run)[0])
        until(lambda: count_of(run, "stall") >= 1)  # a worker that joined earlier would spare them an epoch
        with started("join", run_folder.read(run)["address"], "--batch", 20, **variables) as joining:
            until(lambda: has_joined(run))
            (tmp_path / "fast").touch()
            out, err = process.communicate(timeout=200)
            said, failure = joining.communicate(timeout=200)
            assert said.startswith("the run has ended"), failure
    assert process.returncode == 0, err
    final = result(out)
    require_exact(run, final)
    assert final["steps"] == 120
    assert final["epochs"] >= 3  # a busy machine may be slow enough for further ones
    assert len(final["stalls"]) == final["epochs"] - 1
    assert "worker 0 was killed by SIGKILL" in err
    assert re.search(r"step \d+: a\d+-\S+ left; 2 workers continue after \d\.\d\d s", err)
    assert re.search(r"step \d+: a\d+-\S+ joined; [23] workers continue after \d\.\d\d s", err)
    hashes = {path.read_text() for path in (tmp_path / "hashes").iterdir()}
    assert hashes == {final["parameters_sha256"]}
    assert len(list((tmp_path / "hashes").iterdir())) == 3
    assert [line["batches"] for line in elastic_coordinator.read_events(run) if "epoch" in line][-1] == [0, 0, 20]
    assert (run / "report.html").exists()


@pytest.mark.slow
def test_a_reduce_scatter_connects_again_when_a_worker_joins(tmp_path):
    recipe, run = recipe_in(tmp_path, 100, "streaming_sgd"), tmp_path / "run"
    recipe.write_text(
        recipe.read_text().replace("[program]", "[program]\nscatter = true") + '[[codec]]\nname = "int4"\n'
    )
    variables = SLOWER | {"FAST": tmp_path / "fast"}
    with started("run", recipe, "--workers", 2, "--elastic", "--out", run, "--json", **variables) as process:
        until(lambda: step_of(run) >= 5)
        with started("join", run_folder.read(run)["address"], **variables):
            until(lambda: has_joined(run))
            (tmp_path / "fast").touch()
            out, err = process.communicate(timeout=200)
    assert process.returncode == 0, err
    assert result(out)["steps"] == 100
    assert "joined; 3 workers continue" in err


@pytest.mark.slow
def test_a_run_stops_without_a_quorum_or_coordinator_and_resumes_with_fewer_workers(tmp_path):
    recipe, run = recipe_in(tmp_path, 60, "synchronous_sgd", patience=2.5), tmp_path / "run"
    with started("run", recipe, "--workers", 2, "--elastic", "--out", run, **SLOW) as process:
        until(lambda: step_of(run) >= 10)
        kill(members(run)[0])
        _, err = process.communicate(timeout=200)
    assert process.returncode == 1
    assert "Traceback" not in err
    assert "paused after step " in err
    assert "there were fewer than 2 workers, the minimum of this run; 1 of 2 members without heartbeats: a0" in err
    assert "\nhint: `quorate resume RUN`" in err
    kept = max(int(path.name[5:13]) for path in (run / "checkpoints").iterdir())

    with started("resume", run, "--workers", 1, **SLOW) as process:
        until(lambda: step_of(run) >= kept + 10)
        assert [each["step"] for each in elastic_coordinator.read_events(run) if "epoch" in each][-1] == kept >= 10
        left = list(members(run).values())
        kill(process.pid)
        began = time.monotonic()
        until(lambda: not any(Path(f"/proc/{each}").exists() for each in left))
        assert time.monotonic() - began < 60
    assert run_folder.read(run)["status"] == "failed"
    assert "the coordinator of the elastic run at 127.0.0.1:" in run_folder.read(run)["error"]

    status, out, err = output_of("resume", run, "--json", **SLOW)
    assert status == 0, err
    require_exact(run, result(out))


@pytest.mark.slow
def test_gossip_continues_when_a_worker_is_suspended_and_resumed(tmp_path):
    recipe, run, fast = recipe_in(tmp_path, 800, "gossip"), tmp_path / "run", tmp_path / "fast"
    variables = SLOW | {"FAST": fast}  # the worker must be back before the end, however busy this machine is
    with started("run", recipe, "--workers", 3, "--elastic", "--out", run, "--json", **variables) as process:
        until(lambda: step_of(run) >= 10)
        suspended = members(run)[1]
        os.kill(suspended, signal.SIGSTOP)
        until(lambda: count_of(run, "stall") >= 1)
        os.kill(suspended, signal.SIGCONT)
        until(lambda: count_of(run, "stall") >= 2)
        fast.touch()
        out, err = process.communicate(timeout=200)
    assert process.returncode == 0, err
    final = result(out)
    assert final["epochs"] >= 3  # a busy machine may be slow enough for further ones
    epochs = [each for each in elastic_coordinator.read_events(run) if "epoch" in each]
    until_steps = [each["step"] for each in epochs[1:]] + [final["steps"]]
    pairs = zip(epochs, until_steps, strict=True)
    assert final["samples"] == sum((end - each["step"]) * 8 * len(each["members"]) for each, end in pairs)


class Nothing:
    """Data and recorder of a run without steps."""

    last_batch = None

    def log(self, text: str) -> None: ...


def test_a_process_group_that_failed_to_initialise_has_no_effect_on_the_next(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    coordinator = Coordinator("127.0.0.1", minimum=1)
    coordinator.store.set("first", "1")
    engine = ElasticWorker(Settings(coordinator.address), Nothing(), nothing_committed(), Nothing())  # type: ignore[arg-type]
    try:
        for name in ("nobody", None, "nobody", None):
            alone = engine._membership.rendezvous(0, 5.0, lambda seconds: None)
            others = () if name is None else (Member(name, "host", 0, 0, alone.members[0].address),)
            epoch = Epoch(alone.number, alone.stamp, (*alone.members, *others), 0)
            engine._view = MembershipView(epoch, engine._wait_state, engine._abort)
            engine._detector.begin(engine._view)
            if name is None:
                node = engine._join(epoch)
                assert dist.distributed_c10d._get_default_group().group_name == "0"
                assert node.all_reduce(torch.ones(1)).wait().tolist() == [1]
            else:
                with pytest.raises(EpochEnded, match=r"rank 0 \(.*\) could not join: "):
                    engine._join(epoch)
            engine._leave_epoch()
    finally:
        engine._detector.close()
        engine._membership.close()
        coordinator.close()


def test_the_largest_connected_group_continues_when_two_members_lose_each_other(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    coordinator = Coordinator("127.0.0.1", minimum=3)
    coordinator.store.set("first", "3")
    settings = Settings(coordinator.address, initial_wait=20.0)

    def make(number: int) -> ElasticWorker:
        return ElasticWorker(settings, Nothing(), nothing_committed(), Nothing())  # type: ignore[arg-type]

    def end_of_epoch(engine: ElasticWorker) -> str:
        epoch = engine._membership.rendezvous(0, 20.0, lambda seconds: None)
        engine._view = MembershipView(epoch, engine._wait_state, engine._abort)
        engine._detector.begin(engine._view)
        with pytest.raises(EpochEnded) as caught:
            engine._require_links(epoch)
        return str(caught.value)

    with ThreadPoolExecutor(3) as threads:
        engines = sorted(threads.map(make, range(3)), key=lambda each: each._membership.name)
        ends = [each._membership.links.own for each in engines[1:]]
        connects = links.Links._probe_connections
        monkeypatch.setattr(  # no connection between the last two
            links.Links,
            "_probe_connections",
            lambda self, others, *given: (
                connects(self, others, *given)
                | {each.name: "timed out" for each in others if self.own in ends and each in ends and self.own != each}
            ),
        )
        reasons = set(threads.map(end_of_epoch, engines))
    try:
        (reason,) = reasons
        assert "can't connect to" in reason
        assert [each._outside for each in engines] == [False, False, True]
        until(lambda: coordinator.store.check(["event/1"]))
        assert json.loads(coordinator.store.get("event/1"))["left_out"] == [engines[2]._membership.name]
        remaining = [each["name"] for each in json.loads(coordinator.store.get("members"))]
        assert remaining == [each._membership.name for each in engines[:2]]
    finally:
        for each in engines:
            each._detector.close()
            each._membership.close()
        coordinator.close()


def test_a_newcomer_is_left_out_until_it_can_connect_to_every_member(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    coordinator = Coordinator("127.0.0.1", minimum=1)
    store, reachable, logged = coordinator.store, threading.Event(), []
    connect = links._try_connect
    monkeypatch.setattr(links, "_try_connect", lambda *given: connect(*given) if reachable.is_set() else "timed out")
    member = links.Links(store, "a00000-host", "host")
    detector = FailureDetector(store, member.own.name)  # it sends heartbeats
    store.set("members", json.dumps([vars(member.own)]))
    recorder = Nothing()
    recorder.log = logged.append  # type: ignore[method-assign]
    settings = Settings(coordinator.address, patience=1.0, own_terminal=True)
    newcomer = ElasticWorker(settings, Nothing(), nothing_committed(), recorder)  # type: ignore[arg-type]
    returned = threading.Thread(target=newcomer._return_to_members)
    returned.start()
    try:
        until(lambda: store.check(["event/1"]))
        event = json.loads(store.get("event/1"))
        assert event["left_out"] == [newcomer._membership.name]
        assert "can't connect to" in event["links"][0]
        assert event["links"][0] in logged[0]
        assert returned.is_alive()
        assert not newcomer._membership._present  # so the members don't wait for it
        reachable.set()
        returned.join(60)
        assert newcomer._membership._present
        assert len(logged) == 1
    finally:
        reachable.set()
        returned.join()
        for each in (detector, member, newcomer._detector, newcomer._membership, coordinator):
            each.close()


def test_only_a_worker_that_was_left_out_tests_its_connections_when_it_reconnects(monkeypatch):
    monkeypatch.setattr(worker, "_RETRY_INTERVAL", 0.0)
    coordinator = Coordinator("127.0.0.1", minimum=1)
    coordinator.store.set("first", "1")
    settings = Settings(coordinator.address, initial_wait=20.0)
    engine = ElasticWorker(settings, Nothing(), nothing_committed(), Nothing())  # type: ignore[arg-type]
    lost, detectors = Unreachable(coordinator.address, refused=False), [FailureDetector, None, FailureDetector]

    def detector(*given: Any) -> FailureDetector:
        made = detectors.pop()
        if made is None:
            raise RuntimeError("the coordinator is suspended again")
        return made(*given)

    monkeypatch.setattr(worker, "FailureDetector", detector)
    monkeypatch.setattr(links.Links, "find_broken_links_to", lambda *given: pytest.fail("it tests connections"))
    try:
        engine._reconnect(lost)
        engine._return_to_members()
        assert engine._membership._present
        engine._step_aside()
        engine._reconnect(lost)
        assert engine._outside
        assert not engine._membership._present
        assert not detectors
    finally:
        engine._detector.close()
        engine._membership.close()
        coordinator.close()


def test_a_worker_ends_its_connections_to_others_before_it_reconnects_to_the_coordinator(monkeypatch):
    coordinator = Coordinator("127.0.0.1", minimum=1)
    coordinator.store.set("first", "1")
    coordinator.store.set("finished", "")
    settings, done = Settings(coordinator.address, initial_wait=20.0), []
    engine = ElasticWorker(settings, Nothing(), nothing_committed(), Nothing())  # type: ignore[arg-type]

    def run_epoch(program: Any) -> None:
        if not done:
            raise Unreachable(coordinator.address, refused=False)

    monkeypatch.setattr(engine, "_run_epoch", run_epoch)
    monkeypatch.setattr(engine, "_reconnect", lambda error: done.append("reconnected"))
    monkeypatch.setattr(engine, "_abort", lambda: done.append("aborted"))
    engine.run(lambda node: pytest.fail("it started"))
    assert done[:2] == ["aborted", "reconnected"]
    coordinator.close()


def test_a_worker_that_joins_a_finished_run_does_not_restart_it():
    coordinator = Coordinator("127.0.0.1", minimum=1)
    coordinator.store.set("first", "1")
    coordinator.store.set("finished", "")
    settings = Settings(coordinator.address)
    ElasticWorker(settings, Nothing(), nothing_committed(), Nothing()).run(lambda node: pytest.fail("it started"))  # type: ignore[arg-type]
    coordinator.close()


@pytest.mark.slow
def test_a_worker_keeps_the_run_if_the_first_machine_is_lost_and_spares_a_foreign_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    recipe, run = recipe_in(tmp_path, 800, "synchronous_sgd"), tmp_path / "run"
    with started("run", recipe, "--workers", 1, "--elastic", "--out", run, **SLOW) as process:
        until(lambda: step_of(run) >= 5)
        run_folder.update(run, {"token": "other"})  # so the newcomer takes it for a folder of another run
        with started("join", run_folder.read(run)["address"], **SLOW) as joining:
            until(lambda: count_of(run, "stall") >= 1)
            reached = step_of(run)
            for each in (process.pid, *members(run).values()):
                os.kill(each, signal.SIGKILL)
            assert "this machine now keeps the run" in joining.communicate(timeout=200)[1]
    assert run_folder.read(run)["token"] == "other"
    (kept,) = tmp_path.glob("runs/*")
    status, out, err = output_of("resume", kept, "--json")
    assert status == 0, err
    require_exact(kept, result(out))
    assert next(each["step"] for each in elastic_coordinator.read_events(kept) if "epoch" in each) >= reached - 1
