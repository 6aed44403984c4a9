"""Requeues `examples/slurm.sbatch` on two nodes of a temporary Slurm cluster on loopback; `make test-slurm` runs this.

The result must have the bits of an undisturbed simulation.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CONFIGURATION = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={ports[0]}
SlurmUser=root
AuthInfo=socket={folder}/munge,cred_expire=10
CommunicationParameters=NoCtldInAddrAny,NoInAddrAny
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/controller.pid
SlurmdPidFile={folder}/%n.pid
ProctrackType=proctrack/linuxproc
SchedulerParameters=sched_interval=2
NodeName=a NodeHostname={host} NodeAddr=127.0.0.1 Port={ports[1]}
NodeName=b NodeHostname={host} NodeAddr=127.0.0.1 Port={ports[2]}
PartitionName=all Nodes=a,b Default=YES
"""
RECIPE = """
workers = 2
task = {name = "digits"}
program = {name = "synchronous_sgd", steps = 2500}
optimizer = {name = "sgd", lr = 0.05, momentum = 0.9}
record = {checkpoint = 100}
"""


def wait_until(condition, what):
    deadline = time.monotonic() + 200
    while not condition():
        if time.monotonic() > deadline:
            logs = [f"{path}:\n{path.read_text()[-1500:]}" for path in Path().glob("*.out")]
            sys.exit("\n".join([*logs, f"error: timed out waiting for {what}"]))
        time.sleep(0.05)


def call(*words):
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def start_cluster(folder, stack):
    def start(*words):
        with Path(f"{words[0]}.out").open("a") as log:
            stack.callback(stack.enter_context(subprocess.Popen(words, stdout=log, stderr=log)).terminate)

    with ExitStack() as probes:
        ports = [probes.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(3)]
    host = socket.gethostname().partition(".")[0]
    Path("slurm.conf").write_text(CONFIGURATION.format(host=host, folder=folder, ports=ports))
    os.environ["SLURM_CONF"] = f"{folder}/slurm.conf"
    call("mungekey", "--keyfile", "key")
    files = [f"--{name}-file={folder}/{name}" for name in ("key", "pid", "seed")]
    start("munged", "--foreground", "--force", f"--socket={folder}/munge", *files)
    wait_until(Path("munge").exists, "munged")
    start("slurmctld", "-D")
    for node in "ab":
        Path(f"spool-{node}").mkdir()
        start("slurmd", "-D", "-N", node)


def main():
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    os.environ.update(MASTER_ADDR="127.0.0.1", GLOO_SOCKET_IFNAME="lo")
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        os.chdir(folder)
        start_cluster(folder, stack)
        Path("recipe.toml").write_text(RECIPE)
        expected = json.loads(call("quorate", "run", "recipe.toml", "--json").splitlines()[-1])
        job = call("sbatch", "--parsable", "--nodes", "2", ROOT / "examples" / "slurm.sbatch", "recipe.toml")
        run = Path(f"run-{job}")
        wait_until(lambda: len(list(run.glob("checkpoints/*.safetensors"))) >= 2, "a checkpoint")
        call("scontrol", "requeue", job)
        wait_until(lambda: call("squeue", "--noheader", "--format=%T") == "PENDING", "the end of the first attempt")
        first = json.loads((run / "run.json").read_text())
        assert first["status"] != "finished"
        wait_until(lambda: not call("squeue", "--noheader"), "the end of the job")
        print(Path(f"slurm-{job}.out").read_text())
        last = json.loads((run / "run.json").read_text())
        assert last["identifier"] == first["identifier"]
        assert last["result"]["parameters_sha256"] == expected["parameters_sha256"]
    print("the requeued job has the parameters of the simulation")


if __name__ == "__main__":
    main()
