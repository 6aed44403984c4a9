"""The files that start workers agree with each other, and with how a worker ends."""

import json
import os
import re
import shutil
import subprocess
import sys
from unittest.mock import Mock

import pytest

from tests.packaging.lowest import ROOT

FOLDER = ROOT / "examples/federation"
IMAGE = (FOLDER / "worker.Containerfile").read_text()
UNIT = dict(re.findall(r"^(\w+)=(.*)$", (FOLDER / "quorate-worker.service").read_text(), re.M))
LEAVING_SECONDS = 20
LONGEST_TIMEOUT = 1800


@pytest.fixture
def manifest():
    yaml = pytest.importorskip("yaml")
    return {each["kind"]: each for each in yaml.safe_load_all((FOLDER / "fleet.yaml").read_text())}


def test_the_job_replaces_each_worker_separately_until_one_succeeds(manifest):
    job = manifest["Job"]["spec"]
    assert job["completionMode"] == "Indexed"
    assert job["completions"] == job["parallelism"]
    assert job["backoffLimitPerIndex"] > 0
    assert "backoffLimit" not in job
    assert job["successPolicy"]["rules"] == [{"succeededCount": 1}]
    (rule,) = [each for each in job["podFailurePolicy"]["rules"] if "onExitCodes" in each]
    assert (rule["action"], rule["onExitCodes"]["values"]) == ("Ignore", [143])
    assert job["template"]["spec"]["terminationGracePeriodSeconds"] > LEAVING_SECONDS


def test_a_pod_runs_the_images_command_in_a_folder_that_outlives_it(manifest):
    pod = manifest["Job"]["spec"]["template"]["spec"]
    (worker,) = pod["containers"]
    assert "command" not in worker
    assert f"\nCMD {json.dumps(worker['args'])}\n" in IMAGE
    (mount,) = [each for each in worker["volumeMounts"] if each["mountPath"] == worker["workingDir"]]
    (volume,) = [each for each in pod["volumes"] if each["name"] == mount["name"]]
    assert volume["persistentVolumeClaim"]["claimName"] == manifest["PersistentVolumeClaim"]["metadata"]["name"]


def test_the_image_has_the_kernels_and_a_compiler():
    assert "'/source[federation,kernels]'" in IMAGE
    assert re.search(r"apt-get install .* gcc libc6-dev", IMAGE)


def test_a_unit_without_a_server_reaches_its_start_limit():
    attempt = LONGEST_TIMEOUT + int(UNIT["RestartSec"]) + 600  # the script also loads its model and data
    assert int(UNIT["StartLimitBurst"]) * attempt < int(UNIT["StartLimitIntervalSec"])


def test_the_unit_lets_a_worker_hand_in_its_steps_and_replaces_it():
    assert UNIT["KillMode"] == "mixed"
    assert int(UNIT["TimeoutStopSec"]) > LEAVING_SECONDS
    assert "143" in UNIT["RestartForceExitStatus"].split()


def test_the_unit_creates_the_devices_of_cuda_as_root():
    assert UNIT["ExecStartPre"].startswith("-+/usr/bin/nvidia-modprobe -u")


@pytest.mark.processes
@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
@pytest.mark.parametrize("name", ["quorate-worker.service", "quorate-site.service"])
def test_systemd_accepts_a_unit(tmp_path, name):
    unit = tmp_path / name
    unit.write_text(re.sub(r"/opt/quorate/bin/\w+", sys.executable, (FOLDER / name).read_text()))
    result = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert name not in result.stderr  # an unknown setting is only a warning


def test_the_gpu_guide_selects_a_gpu_without_torchrun(monkeypatch):
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    (line,) = re.findall(r"^torch.cuda.set_device.*", (ROOT / "docs/gpus.md").read_text(), re.M)
    torch = Mock()
    exec(line, {"os": os, "torch": torch})
    torch.cuda.set_device.assert_called_once_with(0)
