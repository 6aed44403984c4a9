"""Make killed runs with the code of a release, and record the results that this release reaches.

    cd THIS_FOLDER && PYTHONPATH=CHECKOUT_OF_THE_RELEASE python make_samples.py v0_1

The argument is the release's subfolder: v0_1, v0_2 or v0_3. For 0.1, take `own_parts.py` from commit bdd8d333.
"""

import json
import shutil
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

try:
    from quorate.runs import run
    from quorate.runs.recipe.recipe import resolve
except ImportError:  # version 0.1
    from quorate.recipe import resolve

    from quorate import run

PERIOD = {"period": {"name": "every", "tau": 2}}
PAIRS = {"topology": {"name": "one_peer_exponential"}}
ASYNCHRONOUS = {
    "parameter_server": {"program": {"name": "parameter_server", "staleness": 2}},
    "sparse_server": {"program": {"name": "sparse_server", "staleness": 2}, "task": {"name": "own_parts.py:table"}},
    "asynchronous_easgd": {"program": {"name": "easgd", "beta": 0.5, "asynchronous": True}, **PERIOD},
    "downpour": {"program": {"name": "downpour"}, **PERIOD},
    "ad_psgd": {"program": {"name": "ad_psgd"}},
}
EASGD = {"program": {"name": "easgd", "beta": 0.5}, **PERIOD}
SIMULATED = ASYNCHRONOUS | {
    "easgd": EASGD,
    "gossip": {"program": {"name": "gossip"}, **PAIRS},
    "push_sum": {"program": {"name": "push_sum"}, **PAIRS},
}
REAL = {"processes": EASGD | {"workers": 2}, "elastic": EASGD | {"workers": 2, "partition": {"name": "iid"}}}
"""Runs on real processes, by the name of their engine."""


def recipe(release: str, name: str):
    """Return a run's recipe: workers differ in their speed and their number of samples."""
    slow = [{"ranks": [1], "seconds_per_sample": "7 ms"}, {"ranks": [2], "seconds_per_sample": "3 ms"}]
    whole = {
        "workers": 4,
        "task": {"name": "own_parts.py:points"},
        "partition": {"name": "own_parts.py:halving"},
        "optimizer": {"name": "sgd", "lr": 0.25},
        "record": {"metrics": 4, "evaluate": 3, "checkpoint": 4},
        **({} if name in REAL else {"cluster": {"seconds_per_sample": "1 ms", "node": slow}}),
        **(SIMULATED | REAL)[name],
    }
    barrier = {"barrier": 2} if release == "v0_3" and name in ASYNCHRONOUS else {}
    whole["program"] = {"steps": 12, "batch": 1} | barrier | whole["program"]
    return resolve(whole, name, Path())


def interrupt(step: int, _: dict[str, float]) -> None:
    if step >= 6:
        raise KeyboardInterrupt


def crash(folder: Path) -> None:
    """Change a finished run's folder to what a power failure before its last checkpoint would have left."""
    for each in (*folder.glob("checkpoints/step-00000012.*"), folder / "parameters.safetensors", folder / "trace.json"):
        each.unlink()
    facts = json.loads((folder / "run.json").read_text()) | {"status": "running", "result": None}
    (folder / "run.json").write_text(json.dumps(facts))


def make(release: str, scratch: Path) -> None:
    """Write a release's samples, and `expected.json` with the hashes that the release reaches by resuming them."""
    torch.set_num_threads(1)
    shutil.rmtree(release, ignore_errors=True)
    expected = {}
    for name in SIMULATED | REAL:
        chosen, folder = recipe(release, name), Path(release, name)
        if name in REAL:
            result = getattr(run, name)(chosen, chosen.workers, folder)
            crash(folder)
        else:
            result = run.simulate(chosen, chosen.workers, scratch / name)
            with suppress(KeyboardInterrupt):
                run.simulate(chosen, chosen.workers, folder, progress=interrupt)
        shutil.rmtree(folder / "tensorboard")
        for each in ("report.html", "lock", "members"):
            (folder / each).unlink(missing_ok=True)
        (folder / "run.json").write_text((folder / "run.json").read_text().replace(str(Path.cwd()), "."))
        resumed = run.resume(shutil.copytree(folder, scratch / f"resumed-{name}"))
        expected[name] = resumed["parameters_sha256"]
        # The checkpoint of an elastic run holds the replica of one worker only.
        assert name == "elastic" or expected[name] == result["parameters_sha256"], name
    Path(release, "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        make(sys.argv[1], Path(temporary))
