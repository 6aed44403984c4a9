"""Make the samples of this folder with the code of the release whose files they are to be.

    cd EMPTY_FOLDER && PYTHONPATH=CHECKOUT_OF_THE_RELEASE python THIS_FOLDER/make_samples.py

It is written as a user's script for version 0.7; tests call parts of it with today's code. It takes the means to start
commands from the scripts of earlier releases. All rows are generated.
"""

import json
import os
import random
import runpy
import shutil
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, chdir
from pathlib import Path
from types import SimpleNamespace

import tomli_w
import torch

import quorate
from quorate import proofs
from quorate.proofs import keys
from quorate.runs import run_folder
from quorate.sites.queue.entries import Queue

HERE = Path(__file__).resolve().parent
of_0_6 = SimpleNamespace(**runpy.run_path(str(HERE.with_name("v0_6") / "make_samples.py")))
of_0_5 = of_0_6.of_0_5
of_0_3 = of_0_6.of_0_3
parse_result = of_0_6.parse_result
read_parameters = of_0_6.read_parameters
read_tensors = of_0_6.read_tensors
run_command = of_0_6.run_command
run_loop = of_0_6.run_loop

DAYS = of_0_6.DAYS
SITES = of_0_3.SITES
PARTIES = ("anna", "ben", "carla")

SLOW_LINK = {"uplink": "100 kbit/s", "downlink": "100 kbit/s", "latency": "1 ms", "seconds_per_sample": "1 ms"}
INTERRUPTED = {
    "streaming_bfloat16": of_0_6.TRAINING
    | {"task": {"name": "own_parts.py:line"}, "program": of_0_6.STREAM, "codec": [{"name": "int4"}]},
    "auto": of_0_6.TRAINING | {"program": {"name": "auto", "steps": 40, "batch": 16}, "cluster": SLOW_LINK},
}
FINISHED = {
    "overlapping": {
        "workers": 2,
        "task": {"name": "table", "file": "stays.csv", "test_file": "stays.csv", "formula": "back ~ age + sex"},
        "program": {"name": "regression"},
        "partition": {"name": "iid"},
    }
}

RULES = of_0_6.RULES
PLAN = of_0_6.PLAN | {"terms": ["age", "sex", "cost"]}
STUDY = of_0_6.STUDY | {"plan": PLAN}
QUEUED = {
    "first": STUDY | {"task": {"name": "table", "file": "stays.csv", "formula": "back ~ age + sex + cost"}},
    "second": STUDY | {"task": {"name": "table", "file": "stays.csv", "formula": "back ~ age + cost"}},
}

LOOPS = ("streaming_bfloat16", "auto")
FIXED_PACE = {"fragments": 1, "overlap": 1, "adaptive_rate": True}
FLEETS = {
    "fleet_clock": ("clock", {"program": "streaming_sgd", "workers": 2, "steps": 300} | FIXED_PACE),
    "fleet_skewed": ("skewed", {"program": "auto", "workers": 2, "steps": 300}),
    "fleet_masked": (
        "plain",
        {"program": "local_sgd", "workers": 3, "steps": 36, "period": 4, "overlap": 0, "secure_aggregation": True},
    ),
    "fleet_audited": ("audited", {"program": "local_sgd", "workers": 3, "steps": 24, "period": 4, "audits": 1}),
}
"""The kind of loop, and the arguments of `quorate.distributed`, by run folder. Each is stopped near its middle."""


def create_key(name: str, options: str = "") -> str:
    """Invite a party, and return its public key."""
    run_command(f"federation invite parties {name} --out {name}.json --days {DAYS}")
    with of_0_3.Command(f"federation key {name}.json {options}") as command:
        return command.finish().strip()


def write_inputs() -> None:
    """Write recipes, rules and tables, and the certificates of three federations."""
    shutil.copytree(HERE / "recipes", "recipes", ignore=shutil.ignore_patterns("*.toml"))
    shutil.copy(HERE.with_name("v0_6") / "recipes/own_loop.py", "recipes")
    for name, recipe in (INTERRUPTED | FINISHED | QUEUED).items():
        Path("recipes", f"{name}.toml").write_text(tomli_w.dumps(recipe))
    Path("rules.toml").write_text(tomli_w.dumps(RULES))

    generator = random.Random(0)
    for prefix, (name, rows) in zip("ABC", {"sites": 200, "north": 120, "south": 120}.items(), strict=True):
        lines = ["patient,age,sex,cost,back"]
        for number in range(rows):
            age = generator.randint(25, 90)
            cost = generator.randint(100, 900)
            if (name, number) == ("north", 0):
                cost = 40_000  # so that a study needs the true values
            is_back = age + generator.gauss(0, 40) > 55
            lines.append(f"{prefix}{number},{age},{generator.choice('fm')},{cost},{'yes' if is_back else 'no'}")
        Path(name).mkdir()
        Path(name, "stays.csv").write_text("\n".join(lines) + "\n")

    for folder in ("identities", "net", "parties"):
        run_command(f"federation init {folder} --host 127.0.0.1 --days {DAYS}")
    for name in SITES:
        run_command(f"federation invite identities {name} --out {name}.json --days {DAYS}")
    run_command(f"federation invite net fleet --members 8 --out fleet.json --days {DAYS}")
    members = [create_key(name) for name in PARTIES]
    Path("keys.json").write_text(json.dumps({"members": members, "auditor": create_key("lab", "--auditor")}) + "\n")
    clients = [{"number": number, "key": key, "data": f"copies/{number}"} for number, key in enumerate(members)]
    Path("clients.toml").write_text(tomli_w.dumps({"client": clients}))


def run_clock_loop(action: str) -> dict:
    """Run `clock_loop.py` in two processes, and return the result of the first one."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    group = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": "2"}
    words = [sys.executable, "recipes/clock_loop.py", action]
    with subprocess.Popen(words, env=group | {"RANK": "1"}) as second:
        try:
            first = subprocess.run(words, env=group | {"RANK": "0"}, capture_output=True, text=True, timeout=250)
        finally:
            second.kill()
    assert first.returncode == 0, first.stderr
    return parse_result(first.stdout)


def record_clock_loop() -> dict:
    """Write the checkpoints of a loop with a clock, and return what resuming from each of them gives."""
    Path("loops/clock").mkdir(parents=True)
    run_clock_loop("save")
    optimizer = torch.load("loops/clock/own-0.pt")["optimizer"]
    clock = optimizer["param_groups"][0]["quorate_clock"]
    assert clock["time"] > optimizer["state"][0]["step"], "no step was skipped"
    return run_clock_loop("resume")


def record_proof(scratch: Path) -> None:
    """Write the proof of a loop with a frozen layer."""
    parts = runpy.run_path("recipes/own_parts.py")
    loop = parts["agreed"]()
    settings = {"steps": 4, "batch": 4, "every": 2, "nonce": "c0ffee", "initialize": "trainable"}
    signer = keys.create(scratch / "worker.key")
    with proofs.record(loop.model, loop.optimizer, loop.data, out="proof", signer=signer, **settings) as recording:
        for x, y in recording:
            parts["take_step"](loop.model, loop.optimizer, x, y)


def list_worker_settings(name: str) -> list[dict]:
    """Return the arguments of `quorate.distributed` for each worker of a fleet."""
    kind, settings = FLEETS[name]
    if kind in ("clock", "skewed"):
        return [settings | {"federation": "fleet.json"}] * settings["workers"]
    public = json.loads(Path("keys.json").read_text())
    if kind == "audited":
        settings = settings | {"auditor": {"name": "lab", "key": public["auditor"]}}
    else:
        settings = settings | {"members": public["members"]}
    return [settings | {"federation": f"{party}.json"} for party in PARTIES]


def run_fleet(name: str, last: int | None = None) -> list[dict]:
    """Begin or resume a fleet of `fleet_loop.py` with new processes, and return what its honest workers print.

    Args:
        name: The run folder, which is a key of `FLEETS`.
        last: The step after which an operator stops the server; None: train to the end.
    """
    kind = FLEETS[name][0]
    settings = list_worker_settings(name)
    honest = 2 if kind == "audited" else len(settings)
    if last is None:
        settings = settings[:honest]
    identity = "net" if settings[0]["federation"] == "fleet.json" else "parties"
    serve = f"federation serve --out {name} --identity {identity} --address 127.0.0.1:0 --control 127.0.0.1:0"
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        server = stack.enter_context(of_0_3.Command(serve))
        address = server.find(r"listens for clients at (\S+)\n")
        for invitation in map(Path, {"lab.json", *(each["federation"] for each in settings)}):
            invitation.write_text(json.dumps(json.loads(invitation.read_text()) | {"addresses": [address]}) + "\n")
        if kind == "audited":
            for number in range(len(PARTIES)):
                Path("copies", str(number)).mkdir(parents=True, exist_ok=True)
            audit = "federation auditor lab.json recipes/fleet_loop.py:agreed --clients clients.toml"
            stack.enter_context(of_0_3.Command(audit))
        logs = [scratch / f"worker-{number}" for number in range(len(settings))]
        workers = []
        for number, log in enumerate(logs):
            words = ["recipes/fleet_loop.py", kind, number, json.dumps(settings[number]), scratch]
            if last is not None:
                words.append(last)
            workers.append(stack.enter_context(of_0_5.start_python(log, *words)))
        of_0_5.wait_until(lambda: len(list(scratch.glob("*.joined"))) == len(workers), workers)
        (scratch / "begin").touch()

        if last is not None:
            of_0_5.wait_until(lambda: len(list(scratch.glob("*.paused"))) == honest, workers[:honest])
            run_command(f"federation stop {name}")
            server.finish()
            return []
        of_0_5.wait_until(lambda: all(each.poll() == 0 for each in workers), workers)
        server.wait_until(lambda: run_folder.read(Path(name))["status"] == "finished")
        return [parse_result(log.read_text()) for log in logs]


def record_fleet(name: str, scratch: Path) -> dict:
    """Return the first and last state of the workers that finish a copy of a stopped fleet."""
    with chdir(shutil.copytree(".", scratch / name)):
        first, *others = run_fleet(name)
        assert all(each["last"] == first["last"] for each in others)
        return first


def begin_queue() -> None:
    """Finish the first study of a plan, which both operators approve together with its true values."""
    Path("queue").mkdir()
    with of_0_6.serve_queue() as server:
        Queue(Path("queue")).submit(Path("recipes/first.toml"))
        server.wait_until(lambda: of_0_6.count_asking_sites("first") == len(SITES))
        for site in SITES:
            run_command(f"federation approve {site}-home first --by Ada")
        of_0_6.finish_training(server, "first")
    (approval,) = Path("north-home/plans").glob("*.json")
    assert json.loads(approval.read_text())["true_values"]


def continue_queue() -> dict:
    """Run the plan's second study, for which nobody may be asked; return its coefficients and metrics."""
    coefficients = of_0_6.continue_queue()
    validations = json.loads(Path("queue/runs/second/study.json").read_text())["validations"]
    return {"coefficients": coefficients, "validations": validations}


def make(scratch: Path) -> None:
    """Write all samples, and `expected.json` with the release's own results."""
    torch.set_num_threads(1)
    os.environ["XDG_STATE_HOME"] = str(scratch)  # sites keep a second copy of their accounts there
    write_inputs()
    of_0_5.simulate("overlapping", Path("overlapping"))
    record_proof(scratch)
    expected = {
        "quorate": quorate.__version__,
        "torch": str(torch.__version__),
        "parameters": {name: of_0_6.record_simulation(name, scratch) for name in INTERRUPTED},
        "loops": {name: of_0_6.record_loop(name) for name in LOOPS},
        "clock": record_clock_loop(),
    }
    begin_queue()
    for name, (_, settings) in FLEETS.items():
        run_fleet(name, settings["steps"] // 2 + 1)

    for folder in list(Path().rglob("tensorboard")):
        shutil.rmtree(folder)  # its files are named for the machine
    for path in list(Path().rglob("trace.json")):
        path.unlink()
    of_0_3.shrink()
    of_0_3.remove_machine_paths()
    expected["fleets"] = {name: record_fleet(name, scratch) for name in FLEETS}
    with chdir(shutil.copytree(".", scratch / "queue")):
        expected["second_study"] = continue_queue()
    Path("expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        make(Path(folder))
