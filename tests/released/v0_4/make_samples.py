"""Make the samples of this folder with the code of the release whose files they are to be.

    cd EMPTY_FOLDER && PYTHONPATH=CHECKOUT_OF_THE_RELEASE python THIS_FOLDER/make_samples.py

It is written as a user's script for version 0.4; tests call parts of it with today's code. It takes the task
`own_parts.py`, the certificates and the means to start commands from the samples of 0.3. All rows are generated.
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
from contextlib import chdir, suppress
from pathlib import Path
from types import SimpleNamespace

import tomli_w
import torch
from safetensors.torch import load_file

import quorate
from quorate.runs import run, run_folder
from quorate.runs.recipe.recipe import load
from quorate.sites.home.site import Site
from quorate.sites.queue.entries import Queue

HERE = Path(__file__).resolve().parent
EARLIER = HERE.with_name("v0_3")

TABLE = {"name": "table", "file": "*.csv", "target": "back"}
FEDERATED = {
    "workers": 3,
    "task": TABLE | {"model": "linear"},
    "partition": {"name": "natural"},
    "program": {"name": "federated", "rounds": 4, "batch": "full"},
    "optimizer": {"name": "sgd", "lr": 0.5},
    "comparison": {"clients": 0},
    "record": {"metrics": 1, "evaluate": 1, "checkpoint": 2},
}
RECIPES = {
    "simulator": {
        "workers": 2,
        "task": {"name": "own_parts.py:points"},
        "program": {"name": "local_sgd", "steps": 6, "batch": 8},
        "period": {"name": "every", "tau": 3},
        "optimizer": {"name": "sgd", "lr": 0.5},
        "record": FEDERATED["record"],
    },
    "held_out": FEDERATED | {"program": FEDERATED["program"] | {"held_out": 0.4}},
    "encrypted_proofs": FEDERATED | {"privacy": {"secure_aggregation": "encrypted_proofs"}},
    "regression": {
        "workers": 3,
        "task": TABLE,
        "program": {"name": "regression"},
        "study": {"leave_one_site_out": True},
    },
}
INTERRUPTED = ("simulator", "held_out", "encrypted_proofs")


def write_inputs() -> None:
    """Write the recipes, and the tables of three sites. Version 0.3 read `None` and `4th` in another way."""
    Path("recipes").mkdir()
    shutil.copy(EARLIER / "recipes/own_parts.py", "recipes")
    shutil.copy(HERE / "recipes/own_loop.py", "recipes")
    for name, recipe in RECIPES.items():
        Path("recipes", f"{name}.toml").write_text(tomli_w.dumps(recipe))
    Path("sites").mkdir()
    generator = random.Random(0)
    for name in ("east", "north", "south"):
        lines = ["age,pain,floor,back"]
        for _ in range(80):
            age = generator.randint(20, 90)
            pain = generator.choice(["None", "Mild", "Severe"])
            floor = generator.choice(["4th", "5th"])
            is_back = age - 20 * (pain == "None") + generator.gauss(0, 25) > 50
            lines.append(f"{age},{pain},{floor},{'yes' if is_back else 'no'}")
        Path("sites", f"{name}.csv").write_text("\n".join(lines) + "\n")
    Path("new.csv").write_text("age,pain,floor\n25,None,4th\n85,Mild,5th\n50,Severe,4th\n")


def simulate(name: str, out: Path, progress=None) -> dict:
    """Simulate a recipe, and return its result."""
    recipe = load(Path("recipes", f"{name}.toml"))
    return run.simulate(recipe, recipe.workers, out, Path("sites"), progress=progress)


def interrupt(step: int, metrics: dict) -> None:
    """Stop a run after its first checkpoint, as Ctrl-C does."""
    if step >= 3:
        raise KeyboardInterrupt


def list_checkpoint_tensors(folder: Path) -> dict[str, str]:
    """Return the type of each tensor in a run's first checkpoint, by name."""
    tensors = load_file(min(folder.glob("checkpoints/*.safetensors")))
    return {name: str(each.dtype) for name, each in sorted(tensors.items())}


def run_loop() -> dict:
    """Run `own_loop.py` in two processes, and return what the first one prints."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    group = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": "2"}
    words = [sys.executable, "recipes/own_loop.py"]
    with subprocess.Popen(words, env=group | {"RANK": "1"}, stdout=subprocess.DEVNULL) as second:
        try:
            output = subprocess.check_output(words, env=group | {"RANK": "0"}, timeout=250)
        finally:
            second.kill()
    return json.loads(output.splitlines()[-1])


def make_site_home(earlier: SimpleNamespace, scratch: Path) -> None:
    """Let two sites finish a training with DP-SGD, and keep the home of one."""
    shutil.copytree(EARLIER, scratch, ignore=shutil.ignore_patterns("*-home", "queue", "privacy.jsonl"))
    for path in scratch.rglob("*"):
        path.chmod(0o700)
    os.environ["XDG_STATE_HOME"] = str(scratch)  # sites keep a second copy of their accounts there
    with chdir(scratch):
        Path("queue").mkdir()
        with earlier.Command(f"federation serve queue {earlier.SERVE}") as server:
            earlier.redirect_sites(server)
            with earlier.attend("north"), earlier.attend("south"):
                Queue(Path("queue")).submit(Path("recipes/private.toml"), "finished")
                server.wait_until(lambda: earlier.has_ended("finished"))
        earlier.shrink()
        earlier.remove_machine_paths()
    shutil.copytree(scratch / "north-home", "north-home")


def make(scratch: Path) -> None:
    """Write all samples, and `expected.json` with the release's own results."""
    earlier = SimpleNamespace(**runpy.run_path(str(EARLIER / "make_samples.py")))
    torch.set_num_threads(1)
    write_inputs()
    Path("loop").mkdir()
    loop = run_loop()

    results = {"regression": simulate("regression", Path("regression"))}
    for name in INTERRUPTED:
        with suppress(KeyboardInterrupt):
            simulate(name, Path(name), interrupt)
        assert not run_folder.is_over(Path(name))
        results[name] = simulate(name, scratch / name)
    with earlier.Command(f"predict regression new.csv --out {scratch}/predicted.csv") as command:
        command.finish()
    make_site_home(earlier, scratch / "federation")

    expected = {
        "quorate": quorate.__version__,
        "torch": str(torch.__version__),
        "parameters_sha256": {name: each["parameters_sha256"] for name, each in results.items()},
        "loss": {name: results[name]["loss"] for name in INTERRUPTED},
        "predicted": earlier.read_csv(scratch / "predicted.csv"),
        "spent": Site(Path("north-home")).spent_epsilon().total,
        "loop": loop["weights"],
        "encrypted_checkpoint": list_checkpoint_tensors(Path("encrypted_proofs")),
    }
    shutil.rmtree("encrypted_proofs/checkpoints")  # 5 MB of keys and ciphertexts
    Path("expected.json").write_text(json.dumps(expected, indent=1) + "\n")
    for folder in list(Path().glob("*/tensorboard")):
        shutil.rmtree(folder)  # its files are named for the machine
    earlier.shrink()
    earlier.remove_machine_paths()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        make(Path(folder))
