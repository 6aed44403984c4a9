"""`quorate check --gpus` and `--machines`, on emulated GPUs."""

from __future__ import annotations

import sys

import pytest
import torch

from quorate.cli.gpu_check import check, codecs
from quorate.cli.gpu_check.findings import Mismatch, read_findings, run_check
from quorate.core.errors import QuorateError
from tests import emulated_gpu
from tests.cli.machine_check.launch import check_nodes, list_states
from tests.gpu.machine import IS_REAL, require_gpus, use_gpus

pytest.importorskip("triton", reason="kernels need triton: pip install -e '.[triton]'")


@pytest.mark.slow
def test_all_checks_pass_on_two_gpus(monkeypatch):
    use_gpus(monkeypatch, 2)
    launch = check.launch

    def launch_emulated(commands, *args, **kwargs):
        launch([[sys.executable, "-m", "tests.emulated_gpu", *each[3:]] for each in commands], *args, **kwargs)

    if not IS_REAL:
        monkeypatch.setenv("EMULATED_GPUS", "2")
        monkeypatch.setattr(check, "launch", launch_emulated)
    report = check.check_gpus()
    assert [each.state for each in report.findings] == ["ok"] * 10, report.format()


@pytest.mark.slow
@pytest.mark.parametrize("gpus", [1, 2])
def test_the_check_of_machines_starts_its_processes_on_the_gpus(tmp_path, gpus):
    require_gpus(gpus)
    variables = {"CUDA_VISIBLE_DEVICES": ",".join(map(str, range(gpus)))} if IS_REAL else {"EMULATED_GPUS": str(gpus)}
    output, report = check_nodes(tmp_path, nodes=None, **variables)
    assert set(list_states(report).values()) == {"ok"}
    assert report["uses_nccl"] == (gpus == 2)
    assert ("share a GPU" in output) == (gpus == 1)
    with_adamw = 16 * report["model"]["parameters"]
    assert all(each["peak_gpu_bytes"] >= with_adamw for each in report["phases"]["quorate"]["ranks"])
    assert "GPU-" not in (tmp_path / "report.json").read_text()  # as each UUID begins


@pytest.mark.integration
def test_a_wrong_kernel_is_found(monkeypatch):
    from quorate.exchange.encoding.kernels import changes

    use_gpus(monkeypatch, 1)
    if not IS_REAL:
        emulated_gpu.use_triton(monkeypatch)
    monkeypatch.setattr(changes, "find_limits", lambda bits: (0.9, 1e-30, 1e30))
    with pytest.raises(Mismatch, match="`int2` differs"):
        codecs.check_streamed_codecs(torch.device("cuda", 0))


def test_the_report_has_the_failure_of_any_rank_and_the_check_that_did_not_end(tmp_path):
    def fail(error):
        raise error

    run_check(tmp_path, 0, "first", lambda: "fine")
    run_check(tmp_path, 1, "first", lambda: fail(Mismatch("wrong")))
    with pytest.raises(KeyboardInterrupt):
        run_check(tmp_path, 0, "second", lambda: fail(KeyboardInterrupt()))
    report = check.Report({"versions": "torch"}, read_findings(tmp_path))
    assert not report.has_passed
    assert [each[:3] for each in report.findings] == [
        ("first", "FAILED", "rank 1: wrong"),
        ("second", "FAILED", "rank 0: it did not end"),
    ]


def test_a_machine_without_gpus_is_told_so(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(QuorateError, match="finds no GPU"):
        check.check_gpus()
