"""Make the samples of this folder with the code of the release whose files they are to be.

    cd COPY_OF_THIS_FOLDER && PYTHONPATH=CHECKOUT_OF_THE_RELEASE python make_samples.py

It is written as a user's script for version 0.2; tests call it with today's code.
"""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import torch
from quorate.engines.grpc.identity import provisioning
from quorate.engines.grpc.identity.credentials import ClientIdentity, ServerIdentity
from quorate.runs.volunteers import server as volunteers

from quorate.cli.commands import main
from quorate.runs import run, run_folder
from quorate.runs.federation import client, relayed_client, relayed_server, server
from quorate.runs.federation.agreement import configuration, fingerprints
from quorate.runs.recipe.recipe import resolve

RECIPES = {
    "finished": {
        "workers": 2,
        "task": {"layers": 4},
        "program": {"name": "synchronous_sgd"},
        "optimizer": {"lr": 0.125},
    },
    "simulator": {
        "program": {"name": "own_parts.py:own_sgd"},
        "codec": [{"name": "own_parts.py:Doubled", "power": 2}],
        "aggregator": {"name": "own_parts.py:lowest", "f": 1},
        "attack": {"name": "own_parts.py:Shifted"},
        "adversary": {"resample_each_step": True, "start": 2},
    },
    "gossip": {"program": {"name": "gossip"}, "topology": {"name": "own_parts.py:pairs"}},
    "processes": {"workers": 2, "program": {"name": "local_sgd"}, "period": {"name": "own_parts.py:Doubling"}},
    "pipeline": {
        "workers": 2,
        "task": {"layers": 4},
        "program": {"name": "pipeline", "micro_batches": 2},
        "optimizer": {"lr": 0.125},
    },
    "columns": {
        "workers": 2,
        "task": {"name": "own_parts.py:columns"},
        "program": {"name": "vertical_split_learning"},
        "optimizer": {"lr": 0.25},
    },
    "table": {
        "workers": 2,
        "task": {"name": "own_parts.py:table"},
        "program": {"name": "sparse_server", "batch": 2, "servers": 1},
    },
    "membership": {
        "program": {"name": "synchronous_sgd"},
        "cluster": {
            "seconds_per_sample": "1 ms",
            "detection": "10 ms",
            "regroup": "1 ms",
            "event": [{"kind": "crash", "at": "30 ms", "ranks": [1]}, {"kind": "join", "at": "60 ms", "ranks": [1]}],
        },
    },
    "elastic": {"workers": 2, "program": {"name": "synchronous_sgd"}},
    "federated": {
        "program": {"name": "federated", "rounds": 6, "cohort": 4, "epochs": 1},
        "algorithm": {"name": "own_parts.py:Halfway"},
        "comparison": {"local_only": False, "pooled": False},
        "record": {"metrics": 1, "evaluate": 1, "checkpoint": 2, "commitments": "replies"},
        "federation": {"reconnect": 0.02, "reconnect_most": 0.2},
    },
    "private": {
        "program": {"name": "federated", "rounds": 6, "cohort": 2, "epochs": 1},
        "selection": {"name": "poisson"},
        "comparison": {"clients": 0},
        "privacy": {"clip_norm": 4.0, "noise_multiplier": 2.0, "ledger": "privacy.jsonl"},
    },
    "relayed": {
        "workers": 3,
        "program": {"name": "synchronous_sgd"},
        "federation": {"reconnect": 0.02, "reconnect_most": 0.2},
    },
    "proof": {"workers": 2, "program": {"name": "synchronous_sgd"}},
    "volunteers": {
        "workers": 2,
        "task": {"name": "logistic_regression", "file": "train", "test_file": "test", "features": 4},
        "program": {"name": "federated", "rounds": 6, "cohort": 2, "gathering": 1.0},
        "record": {"metrics": 1, "evaluate": 1, "checkpoint": 2},
    },
}
"""What each run's recipe adds to that of `recipe`."""
PORT = 31970
"""The first of three that the server of the volunteers listens on."""


def recipe(name: str):
    """Return the recipe of a run."""
    usual = {
        "workers": 4,
        "task": {"name": "own_parts.py:points"},
        "optimizer": {"name": "sgd", "lr": 0.5},
        "record": {"metrics": 1, "evaluate": 4, "checkpoint": 4},
    }
    whole = dict(usual)
    for key, table in RECIPES[name].items():
        whole[key] = usual.get(key, {}) | table if isinstance(table, dict) else table
    if "rounds" not in whole["program"]:
        whole["program"] = {"steps": 12, "batch": 8} | whole["program"]
    return resolve(whole, name, Path())


def agreed(name: str) -> list[dict]:
    """Return what server and clients compare of a recipe, without its files."""
    chosen = recipe(name)
    settings = {key: each for key, each in fingerprints(chosen).items() if not key.startswith("file ")}
    return [configuration(chosen), settings]


def command(line: str) -> None:
    """Run `quorate` in this process."""
    sys.argv = line.split()
    with suppress(SystemExit):
        main()


def interrupted(name: str, last: int) -> None:
    """Simulate a run, and interrupt it after a step."""

    def progress(step: int, _: dict[str, float]) -> None:
        if step >= last:
            raise KeyboardInterrupt

    chosen = recipe(name)
    with suppress(KeyboardInterrupt):
        run.simulate(chosen, chosen.workers, Path(name), progress=progress)
    assert run_folder.read(Path(name))["status"] != "finished"


def crashed(folder: Path, last: int) -> None:
    """Change a finished run's folder to what a power failure after a checkpoint would have left."""
    for each in (folder / "checkpoints").iterdir():
        if int(each.name.split(".")[0].split("-")[1]) > last:
            each.unlink()
    facts = json.loads((folder / "run.json").read_text()) | {"status": "running", "result": None}
    (folder / "run.json").write_text(json.dumps(facts))
    for name in ("parameters.safetensors", "trace.json"):
        (folder / name).unlink()


async def federation(where: Path, name: str, last: int | None = None) -> str | None:
    """Train a server with its clients on this machine, by a program of either kind.

    Args:
        last: the round or step after which all of them are stopped; None: train to the end.

    Returns:
        The hash of the final parameters.
    """
    chosen, identity = recipe(name), ServerIdentity.load(Path("identities"))
    federated = chosen.plan(chosen.workers).federated
    run_server = server.run_server if federated else relayed_server.run_server
    run_client = client.run_client if federated else relayed_client.run_rank
    port: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    enough = asyncio.Event()

    def progress(step: int, _: dict[str, float]) -> None:
        if step == last:
            enough.set()

    serving = run_server(
        where / "run", chosen, identity, "127.0.0.1:0", progress=progress, on_listening=port.set_result
    )
    tasks = [asyncio.create_task(serving)]
    address = f"127.0.0.1:{await port}"
    for number in range(chosen.workers):
        own = replace(ClientIdentity.load(Path(f"c{number}.json")), addresses=(address,))
        home, part = where / f"home-{number}", (number, chosen.workers)
        tasks.append(asyncio.create_task(run_client(own, chosen, home, part=part, give_up=20, log=lambda text: None)))
    if last is None:
        result, *_ = await asyncio.gather(*tasks)
        return result["parameters_sha256"]
    await enough.wait()
    for each in tasks:
        each.cancel()
        with suppress(asyncio.CancelledError, Exception):
            await each
    return None


def volunteer(last: int) -> None:
    """Train with a volunteer, and stop the server after a round."""
    Path("data").mkdir()
    for name, count in (("train", 32), ("test", 8)):
        lines = [f"{i % 2} {1 + i % 2}:1 {3 + i % 2}:0.5" for i in range(count)]
        Path("data", name).write_text("\n".join(lines) + "\n")
    provisioning.init(Path("volunteers/identity"), "volunteers", port=PORT, control_port=PORT + 1, days=36500)
    provisioning.enrol.__kwdefaults__["days"] = 36500  # the tests outlive ordinary certificates

    def progress(step: int, _: dict[str, float]) -> None:
        if step == last:
            os.kill(os.getpid(), signal.SIGINT)

    def log(text: str) -> None:
        if "volunteers join by typing" in text:
            words = ["-m", "quorate", "volunteer", "join", text.split()[-1], "--home", "volunteer", "--name", "Zoë"]
            joined.append(subprocess.Popen([sys.executable, *words]))

    joined = list[subprocess.Popen[bytes]]()
    with suppress(KeyboardInterrupt):
        volunteers.serve(recipe("volunteers"), Path("volunteers"), Path("data"), progress=progress, log=log)
    joined[0].send_signal(signal.SIGINT)
    joined[0].wait()


def make() -> None:
    """Write all samples, and `expected.json` with the results of undisturbed runs."""
    torch.set_num_threads(1)
    rest, results = Path("undisturbed"), {}
    for name in (
        "simulator",
        "gossip",
        "pipeline",
        "columns",
        "table",
        "membership",
        "federated",
        "private",
        "relayed",
    ):
        results[name] = run.simulate(recipe(name), recipe(name).workers, rest / name)
        Path("privacy.jsonl").unlink(missing_ok=True)
    for name in ("simulator", "gossip", "pipeline", "columns", "table", "membership"):
        interrupted(name, 9)
    interrupted("private", 4)
    results["finished"] = run.simulate(recipe("finished"), 2, Path("finished"))
    results["processes"] = run.processes(recipe("processes"), 2, Path("processes"))
    results["elastic"] = run.elastic(recipe("elastic"), 2, Path("elastic"))
    crashed(Path("processes"), 8)
    crashed(Path("elastic"), 8)

    provisioning.init(Path("identities"), "hospitals", ["127.0.0.1"], days=36500)
    for number in range(4):
        provisioning.invite(Path("identities"), f"c{number}", Path(f"c{number}.json"), days=36500)
    for name, last in (("federated", 3), ("relayed", 9)):
        assert asyncio.run(federation(rest / f"real-{name}", name)) == results[name]["parameters_sha256"], name
        asyncio.run(federation(Path(name), name, last))

    for name in ("federated", "proof"):
        Path(f"{name}.toml").write_text(recipe(name).to_toml())
    command("quorate proof key worker.key")
    command("quorate proof record proof.toml --key worker.key --nonce c0ffee --every 3 --out proven")
    command("quorate proof calibrate proof.toml --every 3 --out tolerance.json")
    command("quorate flower init flower federated.toml --out runs/flower")
    command("quorate place finished --cluster home")
    volunteer(3)

    expected = {
        "parameters_sha256": {name: each["parameters_sha256"] for name, each in results.items()},
        "metrics": {name: results[name]["metrics"] for name in ("finished", "private")},
        "agreed": {name: agreed(name) for name in ("federated", "private", "relayed")},
    }
    Path("expected.json").write_text(json.dumps(expected, indent=1) + "\n")
    shutil.rmtree(rest)
    for page in Path().rglob("report.html"):
        page.unlink()  # 5 MB each
    for each in (*Path().rglob("run.json"), Path("flower/pyproject.toml")):
        each.write_text(each.read_text().replace(str(Path.cwd()), "."))


if __name__ == "__main__":
    make()
