"""Text generation with a language model that is split across machines.

On one machine, Quorate writes in turn with `generate` of `transformers`. On two and three, in a shaped network, the
speed stands beside the forecast of `quorate place`. Then the machines of a small model are killed again and again while
they write, by SIGKILL, and started anew, while the first has spares of their blocks; the texts have to be those of one
machine that nobody has disturbed.

Reading: Each machine is one thread that holds some of the model's layers, and the links are emulated. The forecast is
that of `quorate place`.

The first two rows test failures on a small model. Its three machines are killed again and again while they generate
text. The first one holds spare copies of the others' layers, so that the text can continue.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch

import quorate
from benchmarks.federations.random_events import free_port
from benchmarks.support import network
from benchmarks.support.figures import figure, run
from benchmarks.support.paths import python_command
from quorate.cli import commands
from quorate.core.tiers import Tier
from quorate.network.identity import provisioning
from quorate.serving.language import model
from quorate.serving.language.placement import Division, divide, measure_costs, to_placement
from quorate.serving.placement import plan
from quorate.tasks.language.generation import Sampling, generate_text, generate_tokens

TABLE = "a language model on several machines"
RATE, DELAY = "50mbit", "20ms"  # one way
LINK = {"uplink": "50 Mbit/s", "round_trip": "40 ms"}
PROMPT = "The old house at the end of the road"
OFFLINE = {"HF_HUB_OFFLINE": "1"}  # the shaped network has no way to the hub; the model is here already
QUIET = {"OMP_NUM_THREADS": "1", "PYTHONWARNINGS": "ignore"}


def trained(folder: Path, steps: int, **task: Any) -> Path:
    """Return the folder of a run that has trained a model for a moment."""
    text = "\n".join(f"On day {day} the house at the end of the road was {day % 7} years older." for day in range(400))
    (folder / "a.txt").write_text(text)
    recipe = {
        "workers": 1,
        "task": {"name": "language_model", "file": "a.txt"} | task,
        "program": {"name": "synchronous_sgd", "steps": steps, "batch": 4},
        "optimizer": {"name": "adam", "lr": 0.002},
    }
    return quorate.run(recipe, data=folder, out=folder / "run").folder


def beside_transformers(name: str, tokens: int, rounds: int) -> None:
    """Let both write the same text in turn; the ratio is of processor time, which other programs hardly change."""
    from quorate.tasks.language.pretrained import PretrainedModel

    own = PretrainedModel(name, 16, None).eval()
    prompt = own.tokens.encode(PROMPT)
    x = torch.tensor([prompt])
    options = {"max_new_tokens": tokens, "do_sample": False, "pad_token_id": own.tokens.end}

    def theirs() -> list[int]:
        return own.model.generate(x, attention_mask=torch.ones_like(x), **options)[0, len(prompt) :].tolist()

    def ours() -> list[int]:
        return list(generate_tokens(own, prompt, Sampling(tokens, temperature=0)))

    ratios, rates = [], []
    assert theirs() == ours(), "the tokens differ"
    for _ in range(rounds):
        times = []
        for write in (theirs, ours, ours, theirs):
            began = time.process_time()
            write()
            times.append(time.process_time() - began)
        ratios.append((times[0] + times[3]) / (times[1] + times[2]))
        rates.append(2 * tokens / (times[1] + times[2]))
    short, rate = name.rpartition("/")[2], statistics.median(rates)
    ratio = statistics.median(ratios)
    figure(
        f"speed relative to transformers, {short}",
        ratio,
        0.95,
        table=TABLE,
        row=f"{short}: tokens per CPU second on one machine, relative to `generate` of transformers",
    )
    row = f"{short}: tokens per CPU second on one machine"
    figure(f"one machine, {short}", rate, table=TABLE, row=row)


FORKS = multiprocessing.get_context(
    "forkserver"
)  # a new process has its modules at once, as `import torch` takes seconds


def serve(log: Path, words: Sequence[str]) -> None:
    """Be `quorate serve`, as a process of `FORKS`."""
    with log.open("ab") as file:
        for each in (1, 2):
            os.dup2(file.fileno(), each)
    sys.argv = ["quorate", "serve", *words]
    commands.main()


class Machines:
    """A leader and workers, each a process of `quorate serve`, maybe each in a network namespace of its own."""

    def __init__(self, run: Path, names: Sequence[str], netlab: str | None = None, lab: str = "qlanguage") -> None:
        self.run, self.names, self._netlab, self._lab = run, names, netlab, lab
        host, port = ("10.77.0.1" if netlab else "localhost"), free_port()
        self.net = run.parent / f"net-{port}"
        provisioning.init(self.net, hosts=[host], port=port, control_port=free_port())
        for name in names[1:]:
            provisioning.invite(self.net, name)
        self.url, self.on = f"http://127.0.0.1:{free_port()}", dict[str, Any]()
        listen = ["--identity", self.net, "--listen", f"0.0.0.0:{port}" if netlab else f"127.0.0.1:{port}"]
        self._start(names[0], ["--as", "leader", *listen, "--http", self.url.removeprefix("http://")])

    def within(self, name: str, words: Sequence[object]) -> list[str]:
        """Return a command as it runs on a machine."""
        before = [self._netlab, "run", "--lab", self._lab, str(self.names.index(name)), "--"] if self._netlab else []
        return [*before, *map(str, words)]

    def _start(self, name: str, words: Sequence[object]) -> None:
        log = self.run.parent / f"{name}.log"
        if self._netlab is None:
            self.on[name] = FORKS.Process(target=serve, args=(log, [str(each) for each in (self.run, *words)]))
            self.on[name].start()
            return
        command = self.within(name, [sys.executable, "-m", "quorate", "serve", self.run, *words])
        with log.open("ab") as file:
            self.on[name] = subprocess.Popen(command, env=os.environ | QUIET | OFFLINE, stdout=file, stderr=file)

    def start(self, name: str) -> None:
        """Switch a worker on."""
        self._start(name, ["--as", "worker", "--invitation", self.net / "invitations" / f"{name}.json"])

    def kill(self, name: str) -> None:
        """Switch a machine off, without a word."""
        process = self.on.pop(name)
        process.kill()
        process.join() if self._netlab is None else process.wait()

    def there(self) -> set[str]:
        """Return the machines that the leader has."""
        words = [*python_command(__file__), "--get", f"{self.url}/health"]
        try:
            if self._netlab:
                text = subprocess.run(self.within(self.names[0], words), capture_output=True, check=True).stdout
            else:
                text = get(f"{self.url}/health")
        except (OSError, subprocess.CalledProcessError):
            return set()
        return {name for name, its in json.loads(text)["machines"].items() if its["connected"]}

    def wait(self) -> None:
        """Wait until all are there."""
        end = time.monotonic() + 300
        while self.there() != set(self.names):
            assert time.monotonic() < end, f"see the logs in {self.run.parent}"
            time.sleep(0.2)


def get(url: str) -> bytes:
    """Return what a URL answers."""
    with urllib.request.urlopen(url, timeout=20) as reply:
        return bytes(reply.read())


@contextmanager
def machines(run: Path, names: Sequence[str], netlab: str | None = None) -> Iterator[Machines]:
    """Yield machines that are all there, and end them."""
    with ExitStack() as stack:
        if netlab:
            shape = ["--rate", RATE, "--delay", DELAY, "--lab", "qlanguage"]
            subprocess.run([netlab, "up", str(len(names)), *shape], check=True, stdout=subprocess.DEVNULL)
            stack.callback(subprocess.run, [netlab, "down", "--kill", "--lab", "qlanguage"], stdout=subprocess.DEVNULL)
        made = Machines(run, names, netlab)
        stack.callback(lambda: [made.kill(name) for name in list(made.on)])
        for name in names[1:]:
            made.start(name)
        made.wait()
        yield made


def asked(url: str, run: str, **more: Any) -> Iterator[Mapping[str, Any]]:
    """Yield the parts of a streamed answer."""
    content = {"model": run, "stream": True, "stream_options": {"include_usage": True}} | more
    with urllib.request.urlopen(f"{url}/v1/completions", json.dumps(content).encode(), timeout=300) as reply:
        for line in reply:
            if line.startswith(b"data: {"):
                yield json.loads(line[6:])


def measure(url: str, run: str, tokens: int) -> float:
    """Return the seconds for a token, from the second one on."""
    times = [time.perf_counter() for _ in asked(url, run, prompt=PROMPT, temperature=0, max_tokens=tokens)]
    return (times[-2] - times[0]) / (len(times) - 2)


def on_a_network(folder: Path, name: str, tokens: int, netlab: str) -> None:
    """Compare the speed on two and three machines with the forecast."""
    run, short = trained(folder, 1, model=name, length=16, lora={"r": 2}), name.rpartition("/")[2]
    costs = measure_costs(run, timed=True)
    for count in (2, 3):
        names = ["laptop", "desk", "attic"][:count]
        its = -(-costs.blocks // count) * costs.block.read * 1.01
        memory = [its + costs.ends.read, *[its] * (count - 1)]  # no more than a share, so that all are needed
        link = [LINK, {"uplink": LINK["uplink"]}, {}]  # all are equally far from the first
        tiers = [
            Tier(name=each, measured_factor=1.0, memory=room, **more)
            for each, room, more in zip(names, memory, link[:count], strict=True)
        ]
        plan.write(run, to_placement(division := divide(costs, tiers), tiers))
        with machines(run, names, netlab) as made:
            words = [*python_command(__file__), "--measure", made.url, run.name, tokens]
            text = subprocess.run(made.within(names[0], words), capture_output=True, check=True).stdout
        rate, forecast = 1 / float(text), 1 / division.seconds
        row = f"{short}: {count} machines, 50 Mbit/s, 20 ms each way"
        figure(f"{count} machines, {short}", rate, unit="tokens/s", table=TABLE, row=row, forecast=forecast)
        figure(
            f"{count} machines over forecast, {short}",
            rate / forecast,
            table=TABLE,
            row=f"{row}, measured speed / forecast",
        )


def killed(folder: Path, kills: int, tokens: int, length: int) -> None:
    """Kill one of the machines again and again while they write texts of a length."""
    run = trained(folder, min(40, kills), layers=6, width=128, length=256)
    names = ["laptop", "desk", "attic"]
    tiers = [Tier(name=each, speed=1e9, uplink=1e6) for each in names]
    plan.write(run, to_placement(Division((2, 2, 2), (None, 0, 0), 0.1), tiers))
    rand, texts, arrivals, count = random.Random(0), dict[int, str](), list[float](), 0
    moments, calm = list[float](), list[float]()
    with machines(run, names) as made:
        ended = threading.Event()

        def disturb() -> None:
            for _ in range(kills):
                calm.append(time.monotonic())
                time.sleep(rand.uniform(0.6, 1.0))
                name = rand.choice(names[1:])
                moments.append(time.monotonic())
                made.kill(name)
                while name in made.there():
                    time.sleep(0.05)
                made.start(name)
                made.wait()
            ended.set()

        killer = threading.Thread(target=disturb)
        killer.start()
        while not ended.is_set() or count < tokens:
            seed, parts = len(texts), list[str]()
            arrivals.append(time.monotonic())
            for part in asked(made.url, run.name, prompt=PROMPT, seed=seed, max_tokens=length):
                arrivals.append(time.monotonic())
                parts += [each["text"] for each in part["choices"]]
                count += part["usage"]["completion_tokens"] if "usage" in part else 0
            texts[seed] = "".join(parts)
        killer.join()
    alone = model.load(run)
    prompt = alone.tokens.encode(PROMPT)
    same = sum(
        text == "".join(each.text for each in generate_text(alone, prompt, Sampling(length, seed=seed)))
        for seed, text in texts.items()
    )
    gaps = list(pairwise(arrivals))

    def pauses_after(begins: Sequence[float]) -> list[float]:
        """Return the longest time between two tokens in the half second after each moment."""
        overlapping = [[b - a for a, b in gaps if b > begin and a < begin + 0.5] for begin in begins]
        return sorted(map(max, overlapping))

    pauses, others = pauses_after(moments), pauses_after(calm)
    row = "texts identical to a single machine's, with failures"
    figure("identical texts", 100 * same // len(texts), 100, unit="%", table=TABLE, row=row)
    figure("tokens", count, tokens, table=TABLE, row=f"tokens generated while machines were killed {kills} times")
    within = sum(each <= 2 for each in pauses) / len(pauses)
    figure("pauses within 2 s", within, 0.99)
    for what, found in (("after a kill", pauses), ("as long before one", others)):
        figure(f"pause {what}", statistics.median(found), unit="s", longest=found[-3:])


def main() -> None:
    """Measure what the arguments ask for."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", choices=["speed", "network", "kills"], help="one part of it")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="of transformers")
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--get", help=argparse.SUPPRESS)
    parser.add_argument("--measure", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.get:
        print(get(options.get).decode())
        return
    if options.measure:
        url, name, tokens = options.measure
        print(measure(url, name, int(tokens)))
        return
    torch.set_num_threads(1)
    os.environ |= QUIET
    FORKS.set_forkserver_preload(["quorate.serving.language.machines", "quorate.serving.start", "__main__"])
    netlab, pretrained = network.command(), find_spec("transformers") is not None and find_spec("peft") is not None
    with tempfile.TemporaryDirectory() as folder:
        if pretrained and options.only in (None, "speed"):
            beside_transformers(options.model, 8 if options.quick else 16, 2 if options.quick else 7)
        if pretrained and netlab and options.only in (None, "network") and not options.quick:
            on_a_network(Path(tempfile.mkdtemp(dir=folder)), options.model, 32, netlab)
        if options.only in (None, "kills"):
            kills = 2 if options.quick else options.kills
            killed(Path(tempfile.mkdtemp(dir=folder)), kills, 100 * kills, 200)


if __name__ == "__main__":
    run(main)
