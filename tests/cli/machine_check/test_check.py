"""`quorate check --machines`, on real processes with the smallest model."""

from __future__ import annotations

import getpass
import json
import socket
import threading
import time
from functools import partial

import pytest
import torch
import torch.distributed as dist

from quorate.cli.machine_check import check, supervisor
from quorate.cli.machine_check.model import SIZES, Transformer
from quorate.cli.machine_check.report import Phase, Report, describe_stack
from quorate.cli.machine_check.sizing import choose_size
from quorate.cli.machine_check.summary import summarize
from tests.cli.machine_check.command import NAMES
from tests.cli.machine_check.launch import check_nodes, list_states
from tests.commands import refusal

GPU = {"gpu": "A", "gpu_id": "0", "free_gpu_bytes": 40e9, "flops": 2e14}
GPU |= {"host": "a", "free_host_bytes": 60e9, "free_disk_bytes": 1e11, "state": "ok"}


def require_no_names(folder):
    text = (folder / "report.json").read_text()
    own = (socket.gethostname(), getpass.getuser(), "127.0.0.1", "/", "tests", "lanted")
    assert [each for each in NAMES if each in text] == []
    assert [each for each in own if each in text and len(each) != 2] == []  # two letters may be part of any word


@pytest.mark.slow
@pytest.mark.processes
def test_two_nodes_are_timed_and_resume(tmp_path):
    output, report = check_nodes(tmp_path, nodes=2)
    assert set(list_states(report).values()) == {"ok"}
    assert report["verdict"] == "passed"
    assert output.count("PASSED") == 2
    assert "warning" not in output
    ranks = {name: phase["ranks"] for name, phase in report["phases"].items()}
    assert [each["node"] for each in ranks["link"]] == [0, 1]
    gradients = 4 * report["model"]["parameters"]  # two processes each send half of them twice
    assert [each["sent_bytes_per_step"] for each in ranks["ddp"]] == pytest.approx([gradients] * 2, rel=0.1)
    assert [each["sent_bytes_per_step"] for each in ranks["alone"]] == [0, 0]
    assert all(each["checkpoint_bytes"] > 3 * gradients for each in ranks["quorate"])  # no folder is shared
    assert [each["work_steps"] for each in ranks["resume"]] == [8 + 16 + 8] * 2
    require_no_names(tmp_path)
    assert list(tmp_path.glob("node-*/quorate-*")) == []


@pytest.mark.slow
def test_an_error_and_a_lost_clock_are_reported_without_names(tmp_path):
    output, report = check_nodes(tmp_path, nodes=2, status=1, FAULTS="raise clock")
    states = list_states(report)
    assert (states["ddp"], states["quorate"], states["resume"]) == ("failed", "ok", "failed")
    waiting, raising = report["phases"]["ddp"]["ranks"]
    assert (waiting["state"], raising["error"]) == ("stopped", "OSError")
    assert raising["traceback"][0].startswith("quorate.cli.machine_check.phases:")
    assert "WrongResult" in [each.get("error") for each in report["phases"]["resume"]["ranks"]]
    assert " ".join(NAMES) in output
    assert "after the load, `loop.steps` is 0 instead of 24" in output
    assert report["phases"]["devices"]["ranks"][0]["versions"]["torch"] == "2.13.0"
    require_no_names(tmp_path)


@pytest.mark.slow
def test_one_machine_goes_on_after_a_phase_that_hangs(tmp_path):
    output, report = check_nodes(tmp_path, nodes=None, status=1, FAULTS="hang")
    assert {name: state for name, state in list_states(report).items() if state != "ok"} == {"ddp": "timed out"}
    assert "FAILED in the phase `ddp` (timed out)" in output
    assert "No link between machines is tested" in output


def test_the_stack_of_a_hanging_process_keeps_only_modules_of_public_packages():
    files = (torch.nn.functional.__file__, "/home/planted/quorate/own.py", supervisor.__file__)
    dump = "\n".join(f'  File "{file}", line {line} in run' for line, file in enumerate(files))
    assert describe_stack(dump) == ["quorate.cli.machine_check.supervisor:2", "torch.nn.functional:0"]


def test_a_rank_that_does_not_answer_is_named(tmp_path):
    own = supervisor.Supervisor(tmp_path, time.monotonic() + 60)
    own.ranks = [0]
    own.processes = 2
    own._store = dist.HashStore()
    with pytest.raises(supervisor.LostContact, match=r"ranks \[1\]"):
        own.gather("link", [{}], until=time.monotonic())


def test_a_store_behind_a_dead_link_does_not_hold_the_check(monkeypatch):
    monkeypatch.setattr(supervisor, "_GRACE", 0.0)
    answered = threading.Event()
    with pytest.raises(supervisor.LostContact, match="does not answer"):
        supervisor._call_store(answered.wait, until=time.monotonic())
    answered.set()


@pytest.mark.parametrize("name", SIZES)
def test_the_parameters_are_counted_as_pytorch_does(name):
    with torch.device("meta"):
        model = Transformer(SIZES[name])
    assert SIZES[name].parameters == sum(each.numel() for each in model.parameters())
    assert SIZES["large"].parameters == 124_439_808  # as `gpt2` of transformers


@pytest.mark.parametrize(
    ("change", "megabits", "expected"),
    [
        ({}, 1000, ("large", None)),
        ({}, 30, ("medium", "a faster link")),
        ({}, 1, ("tiny", "a faster link")),
        ({"free_gpu_bytes": 6e9}, 1000, ("medium", "more GPU memory")),
        ({"free_host_bytes": 3e9}, 1000, ("medium", "more host memory")),
        ({"flops": 1e11}, 1000, ("small", "faster processors")),
    ],
)
def test_the_weakest_process_decides_the_size(change, megabits, expected):
    devices = [GPU, GPU | {"host": "b", "gpu_id": "1"} | change]
    assert choose_size(devices, megabits * 1e6 / 8, 300, "large") == expected


class _SlowLink:
    """Stands in for a supervisor whose two nodes are connected at 100 Mbit/s."""

    seconds_left = 280.0

    def __init__(self):
        self.phases = []

    def run_phase(self, phase, limit, **settings):
        self.phases.append(phase)
        found = {"bytes_per_second": 12.5e6, "step_seconds": 0.1, "work_steps": 24}
        return [GPU | found | {"node": rank, "gpu_id": str(rank)} for rank in range(2)]


def test_ddp_is_estimated_on_a_slow_link_and_the_summary_says_so():
    slow = _SlowLink()
    report = Report(2, 300, dict.fromkeys(check._LIMITS, Phase("skipped")))
    check._Check(slow, report, is_shown=False).run_all("large")
    assert slow.phases == ["devices", "link", "alone", "quorate", "resume"]
    assert report.phases["ddp"].find_largest("step_seconds") == pytest.approx(39.8, abs=0.1)  # 498 MB at 12.5 MB/s
    assert report.has_passed
    assert "DDP was not run" in summarize(report)


@pytest.mark.integration
def test_mistakes_are_refused_before_any_process_starts(monkeypatch, capsys, tmp_path):
    refused = partial(refusal, monkeypatch, capsys)
    assert refused("check", "--machines", "first_run").startswith("--machines takes no recipe")
    assert refused("check", "first_run", "--seconds", 90).startswith("--size, --seconds and --out are options of")
    assert refused("check", "--machines", "--size", "huge").startswith("--size takes large, medium, small, tiny")
    assert refused("check", "--machines", "--seconds", 0).startswith("--seconds must be at least 60")
    assert refused("check", "--machines", "--out", tmp_path).startswith("can't write to")
    (tmp_path / "own.json").write_text(json.dumps({"kept": 1}))
    assert "would be lost" in refused("check", "--machines", "--out", tmp_path / "own.json")
