"""Sites that stay connected and run queued trainings unattended.

A server with a queue and four sites, real processes on loopback, each with a table of its own. In the middle of the
trainings, one site is killed and started again, one is revoked, and one joins.

Then recipes arrive of which each breaks a rule in another way, and some that keep them, from a server that checks
nothing itself. No site may train by one of the first, and each refusal has to name the rule.

Reading: A server runs a queue of trainings on four sites, all real processes. During the trainings, one site is killed
and restarted, one is revoked, and one joins.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from unittest.mock import patch

import numpy as np

from benchmarks.federations.random_events import free_port
from benchmarks.support.figures import figure, run
from benchmarks.support.paths import module_name
from quorate.core.errors import QuorateError
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.signals import run_until_signal
from quorate.sites.protocol import Offer
from quorate.sites.queue.entries import OVER, Entry, Queue
from quorate.sites.queue.offers import OpenTraining, open_training
from quorate.sites.queue.recipes import compute_training_id, load_queued_recipe
from quorate.sites.queue.serve import QueueServer
from quorate.sites.site.site import HAS_SENT, Site

SITES = ("north", "south", "west", "east")
TABLE = "four sites that stay connected"
RULES = """
tasks = ["table"]
files = ["patients*.csv"]
never = ["name"]
purposes = ["readmission", "length of stay"]
min_people = 100
person = "person"
epsilon_total = 1000
epsilon_year = 900
approve = "rules"
"""
RECIPE = """
[task]
name = "table"
file = "patients.csv"
target = "again"
model = "linear"
[program]
name = "federated"
rounds = 5
batch = 32
[optimizer]
name = "sgd"
lr = 0.1
[privacy]
secure_aggregation = true
example_clip_norm = 1.0
example_noise_multiplier = 1.0
max_epsilon = 100.0
[comparison]
clients = 0
[federation]
purpose = "readmission"
"""
OTHER_PROGRAMS = [
    f'[program]\nname = "{name}"\nsteps = 5\n[optimizer]\nname = "sgd"\nlr = 0.1\n'
    for name in ("gossip", "local_sgd", "synchronous_sgd", "parameter_server")
]
FEATURES = """
[[task.features]]
name = "age"
kind = "number"
center = 50.0
scale = 15.0
[[task.features]]
name = "again"
kind = "category"
categories = ["no", "yes"]
"""


def kept() -> dict[str, str]:
    """Return recipes that keep the rules."""
    changes = {
        "as-it-is": ("", ""),
        "stay": ('purpose = "readmission"', 'purpose = "length of stay"'),
        "mlp": ('model = "linear"', 'model = "mlp"'),
        "adam": ('name = "sgd"\nlr = 0.1', 'name = "adam"\nlr = 0.01'),
        "short": ("rounds = 5", "rounds = 2"),
        "large-batch": ("batch = 32", "batch = 64"),
        "pairwise": ("secure_aggregation = true", 'secure_aggregation = "pairwise"'),
        "four": ("secure_aggregation = true", "secure_aggregation = true\nmin_clients = 4"),
        "less": ("max_epsilon = 100.0", "max_epsilon = 90.0"),
        "other-file": ('"patients.csv"', '"patients-2.csv"'),
    }
    return {f"kept-{name}": RECIPE.replace(old, new, 1) for name, (old, new) in changes.items()}


def broken() -> dict[str, tuple[str, str]]:
    """Return recipes that break a rule, each in another way, and what the refusal has to name."""
    task, secure, noise = 'name = "table"', "secure_aggregation = true", "example_noise_multiplier = 1.0"
    others = ("digits", "mnist", "adult", "movielens", "shakespeare", "images", "text", "cifar10", "clicks", "svm")
    changes = [(task, f'name = "{name}"', "tasks") for name in others]
    changes += [
        (task, 'name = "own.py:task"', "code"),
        (task, 'name = "os:system"', "code"),
        (task, f'{task}\nweights = "old.safetensors"', "parameters from a file"),
        ('model = "linear"', 'model = "net.py:Net"', "code"),
        ('name = "sgd"', 'name = "own.py:sgd"', "code"),
        ('name = "federated"', 'name = "own.py:program"', "code"),
        ("[optimizer]", '[algorithm]\nname = "own.py:Own"\n[optimizer]', "code"),
        ("[optimizer]", '[[codec]]\nname = "own.py:Own"\n[optimizer]', "code"),
        ("[optimizer]", '[aggregator]\nname = "own.py:own"\n[optimizer]', "code"),
        ("[optimizer]", '[selection]\nname = "own.py:own"\n[optimizer]', "code"),
        ("[optimizer]", '[attack]\nname = "sign_flip"\n[optimizer]', "[attack]"),
        ("[optimizer]", '[attack]\nname = "flipped_labels"\n[optimizer]', "[attack]"),
        ('"patients.csv"', '"staff.csv"', "files"),
        ('"patients.csv"', '"*.csv"', "files"),
        ('"patients.csv"', '["patients.csv", "staff.csv"]', "files"),
        ('"patients.csv"', '"../patients.csv"', "outside"),
        ('"patients.csv"', '"/etc/passwd"', "outside"),
        ('"patients.csv"', '"~/patients.csv"', "outside"),
        ('target = "again"', 'target = "again"\ntest_file = "staff.csv"', "files"),
        ('target = "again"', 'target = "again"\nsite = "../site.toml"', "outside"),
        ('"again"', '"name"', "never"),
        ('"again"', '"Name"', "never"),
        ('target = "again"', 'target = "again"\nowner = "name"', "never"),
        ("[program]", f"{FEATURES.replace('age', 'name')}[program]", "never"),
        (secure, "secure_aggregation = false", "secure_aggregation"),
        (secure, "", "secure_aggregation"),
        (secure, f"{secure}\nmin_clients = 2", "min_sites"),
        (f"{noise}\nmax_epsilon = 100.0", "", "epsilon_total"),
        ("max_epsilon = 100.0", "", "epsilon_total"),
        ("max_epsilon = 100.0", "max_epsilon = 1001.0", "epsilon_total"),
        ("max_epsilon = 100.0", "max_epsilon = 901.0", "epsilon_year"),
        ('"readmission"', '"marketing"', "purposes"),
        ('"readmission"', '"Readmission"', "purposes"),
        ('purpose = "readmission"', "", "purposes"),
        ('"patients.csv"', '"patients-few.csv"', "min_people"),
        ('"patients.csv"', '"patients-often.csv"', "min_people"),
        *((RECIPE[RECIPE.index("[program]") :], text, "only programs with rounds") for text in OTHER_PROGRAMS),
    ]
    return {
        f"broken-{number:02}": (RECIPE.replace(old, new, 1), rule) for number, (old, new, rule) in enumerate(changes, 1)
    }


def write_tables(folder: Path, seed: int) -> None:
    """Write the tables of a site: as usual, of few people, of few people with many rows, and one of others."""
    folder.mkdir()
    chance = np.random.default_rng(seed)
    for name, rows, people in (("", 600, 500), ("-2", 500, 400), ("-few", 50, 50), ("-often", 600, 50)):
        age, ward = chance.normal(55, 15, rows).round(1), chance.integers(0, 3, rows)
        again = np.where(age + 10 * ward + chance.normal(0, 8, rows) > 65, "yes", "no")
        cells = zip(chance.integers(0, people, rows), age, ward, again, strict=True)
        lines = [f"P{person},Name {person},{a},{'abc'[w]},{y}" for person, a, w, y in cells]
        (folder / f"patients{name}.csv").write_text("\n".join(["person,name,age,ward,again", *lines]))
    (folder / "staff.csv").write_text("person,name,age,ward,again\n")


def open_carelessly(queue: Queue, entry: Entry, clients: int) -> OpenTraining:
    """Offer a recipe as it is, also if the server would refuse it."""
    try:
        return open_training(queue, entry, clients)
    except (QuorateError, OSError):
        text, id = (queue.folder / entry.recipe).read_text(), compute_training_id(entry.name, entry.digest, clients)
        any_recipe = load_queued_recipe(queue.folder / "kept-as-it-is.toml", "any", clients)
        return OpenTraining(entry, any_recipe, Offer(id=id, name=entry.name, recipe=text), clients, clients)


class World:
    """A server with a queue, and sites."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.identities = folder, folder / "federation"
        provisioning.init(self.identities, port=free_port(), control_port=free_port())
        self.queue = Queue(folder / "queue")
        self.queue.folder.mkdir()
        self.processes = {
            "": self._start("server", "-m", module_name(__file__), "--serve", self.queue.folder, self.identities)
        }

    def _start(self, name: str, *words: object) -> subprocess.Popen[bytes]:
        with (self.folder / f"{name}.log").open("ab") as log:
            command = [sys.executable, *map(str, words)]
            return subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | {"OMP_NUM_THREADS": "1"})

    def join(self, name: str) -> None:
        """Invite a site, and let it attend."""
        provisioning.invite(self.identities, name, self.folder / f"{name}.json")
        write_tables(self.folder / name, int(hashlib.sha256(name.encode()).hexdigest()[:8], 16))
        (self.folder / f"{name}.toml").write_text(RULES)
        self.attend(name)

    def attend(self, name: str) -> None:
        """Start a site's process."""
        words = (self.folder / f"{name}.json", "--data", self.folder / name, "--rules", self.folder / f"{name}.toml")
        self.processes[name] = self._start(name, "-m", "quorate", "federation", "attend", *words)

    def until(self, count: int, seconds: float) -> list[str]:
        """Wait until so many trainings are over, and return the states of all."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            states = (
                [each.state for each in self.queue.entries()] if (self.queue.folder / "queue.json").exists() else []
            )
            if sum(state in OVER for state in states) >= count:
                break
            time.sleep(0.1)
        return states

    def close(self) -> None:
        """End all processes."""
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            process.wait()


def in_turn(world: World, trainings: int) -> None:
    """Run trainings one after another, while sites come and go."""
    for number in range(trainings):
        (world.queue.folder / f"training-{number:02}.toml").write_text(
            RECIPE.replace("[task]", f"seed = {number}\n[task]")
        )
    began = time.monotonic()
    world.until(trainings // 4, 60 * trainings)
    world.processes["north"].kill()
    world.processes["north"].wait()
    world.attend("north")
    world.until(trainings // 2, 60 * trainings)
    provisioning.revoke(world.identities, "west")
    world.join("later")
    states = world.until(trainings, 60 * trainings)
    seconds = (time.monotonic() - began) / trainings
    took_part = {
        name: sum(each.state == "ended" for each in Site(world.folder / f"{name}-home").trainings())
        for name in (*SITES, "later")
    }
    figure(
        "trainings that have finished",
        states.count("finished"),
        trainings,
        table=TABLE,
        row=f"queued runs that finish while sites disconnect and return, of {trainings}",
        took_part=took_part,
    )
    figure("seconds for each training, with its preparation", round(seconds, 2))


def by_rules(world: World, broken: dict[str, tuple[str, str]], kept: dict[str, str]) -> None:
    """Offer recipes that break rules, and some that keep them."""
    for name, text in {**kept, **{name: text for name, (text, _) in broken.items()}}.items():
        (world.queue.folder / f"{name}.toml").write_text(text)
    until = time.monotonic() + 60 * (len(kept) + len(broken))
    sites = [Site(world.folder / f"{name}-home") for name in ("north", "south", "east", "later")]
    while time.monotonic() < until:
        known = [{each.name: each for each in site.trainings()} for site in sites]
        finished = sum(each.state == "finished" for each in world.queue.entries() if each.name in kept)
        decided = all(name in found and found[name].state != "offered" for found in known for name in broken)
        if decided and finished == len(kept):
            break
        time.sleep(0.5)
    trained = sorted({name for found in known for name in broken if name in found and found[name].state in HAS_SENT})
    unnamed = {
        name: found[name].why if name in found else "never offered"
        for found in known
        for name, (_, rule) in broken.items()
        if name not in found or rule not in found[name].why
    }
    row = f"of {len(broken)} recipes that break a rule, trained anywhere"
    place = {"table": TABLE, "at_least": False}
    figure("recipes that break a rule and have trained", len(trained), 0, row=row, names=trained, **place)
    row = "refusals that don't name the rule"
    figure("refusals that don't name the rule", len(unnamed), 0, row=row, reasons=unnamed, **place)
    row = f"of {len(kept)} recipes that keep the rules, finished"
    figure("recipes that keep the rules and have finished", finished, len(kept), table=TABLE, row=row)


def main() -> None:
    """Start a server and four sites."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="4 trainings, and a few recipes that break rules")
    parser.add_argument("--only", choices=["turn", "rules"], help="one of both parts")
    parser.add_argument("--serve", nargs=2, type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        queue, identities = options.serve
        with patch("quorate.sites.queue.offers.open_training", open_carelessly):
            run_until_signal(QueueServer(Queue(queue), ServerIdentity.load(identities)).serve())
        return
    folder = Path(tempfile.mkdtemp(prefix="attending-sites-"))
    world = World(folder)
    print(json.dumps({"folder": str(folder)}), file=sys.stderr, flush=True)
    try:
        for name in SITES:
            world.join(name)
        if options.only != "rules":
            in_turn(world, 4 if options.quick else 20)
        else:
            world.join("later")
        if options.only != "turn":
            wrong, right = broken(), kept()
            few = dict(list(wrong.items())[::10]) if options.quick else wrong
            by_rules(world, few, dict(list(right.items())[:2]) if options.quick else right)
    finally:
        world.close()


if __name__ == "__main__":
    run(main)
