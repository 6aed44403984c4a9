"""`quorate rehearse`. The plain run's measured times are replaced by known ones, so that no result depends on them."""

from __future__ import annotations

import json
import runpy
import sys
from functools import partial
from statistics import mean

import pytest

from quorate.analyses import rehearsal
from quorate.analyses.rehearsal import Outcome, Rehearsal
from quorate.loops.rehearsal.recording import Recording
from tests.commands import call, refusal, result

SCRIPT = """
import json
import os
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import quorate

count, steps, settings = map(json.loads, sys.argv[1:])
torch.manual_seed(0)
x = torch.randn(8 * count * steps, 200)
model = nn.Sequential(nn.Linear(200, 200), nn.Tanh(), nn.Linear(200, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.001)
loader = DataLoader(TensorDataset(x, x[:, :1]), batch_size=8)
losses = []
with quorate.distributed(model, optimizer, **settings):
    for index, (x, y) in quorate.split_work(enumerate(loader)):
        loss = nn.functional.mse_loss(model(x), y)
        losses.append(loss.item())
        (loss / count).backward()
        if (index + 1) % count == 0:
            optimizer.step()
            optimizer.zero_grad()
print("the script has ended")
"""
WEIGHTS = 200 * 200 + 200 + 200 + 1
STEP = 1000.0  # seconds, beside which the processor's time for the start is nothing
VALIDATION = 3000.0


@pytest.fixture
def script(tmp_path):
    path = tmp_path / "train.py"
    path.write_text(SCRIPT)
    return path


@pytest.fixture
def refused(monkeypatch, capsys):
    return partial(refusal, monkeypatch, capsys, "rehearse")


@pytest.fixture
def rehearse(monkeypatch, capsys, script, forked_workers):
    """Return a function that rehearses the script for two machines, on a link with a budget of some bits."""
    run_workers = rehearsal._run_workers

    def run_after_slow_steps(command, folder, size):
        recording = Recording(folder, 0)
        plain = recording.read_plain()
        plain = plain._replace(seconds=plain.steps * STEP + VALIDATION, step_seconds=STEP, fixed_share=0.0)
        recording.plain_path.write_text(json.dumps(plain))
        run_workers(command, folder, size)

    def run(bits, *arguments):
        options = ("--machines", 2, "--link", f"{bits * WEIGHTS / STEP}bit/s", "--json")
        assert call(monkeypatch, "rehearse", script, *options, "--", *map(json.dumps, arguments)) == 0
        printed = capsys.readouterr()
        assert printed.err.count("the script has ended") == 2
        assert "speed-up" not in printed.err  # which would be that of processes that share a machine
        (loop,) = result(printed.out)["loops"]
        return loop

    monkeypatch.setattr(rehearsal, "_run_workers", run_after_slow_steps)
    return run


def find_plain_loss(monkeypatch, script, count, steps):
    monkeypatch.setattr(sys, "argv", ["train.py", str(count), str(steps), "{}"])
    return mean(runpy.run_path(str(script))["losses"][-count * steps // 10 :])


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("count", [4, 3])
def test_exact_gradients_give_the_plain_loss_and_take_the_time_of_their_bytes(rehearse, monkeypatch, script, count):
    loop = rehearse(64, count, 20, {"program": "synchronous_sgd", "divide": True})
    loss = find_plain_loss(monkeypatch, script, count, 20)
    assert loop["plain"] == {
        "machines": 1,
        "seconds": 23_000,
        "steps": 20,
        "step_seconds": STEP,
        "loss": pytest.approx(loss),
    }
    assert loop["plan"] == {"name": "synchronous_sgd", "divide": True}
    assert loop["expected"]["steps"] == 20
    assert loop["expected"]["loss"] == pytest.approx(loss, rel=1e-4)
    computing = (1 + 19 * 2 / count) * STEP  # the first step is a whole one
    sending = 20 * STEP / 2 / 0.88  # 32 of 64 bits, of which TCP uses 88 %
    assert loop["expected"]["seconds"] == pytest.approx(VALIDATION + computing + sending, rel=0.03)


@pytest.mark.processes
@pytest.mark.slow
def test_auto_chooses_for_the_given_link_and_not_for_loopback(rehearse):
    loop = rehearse(12, 4, 40, {"program": "auto"})
    assert loop["plan"] == {"name": "synchronous_sgd", "divide": True, "bits": 2}
    assert loop["expected"]["loss"] == pytest.approx(loop["plain"]["loss"], rel=0.1)
    assert loop["expected"]["loss"] != pytest.approx(loop["plain"]["loss"], rel=1e-4)
    # Between 1.5 and 3 of the 12 bits are sent, at most a twelfth of a step early. Six steps take 6 bits at most.
    computing = VALIDATION + 20.5 * STEP
    assert computing + 40 * (1.5 / 12 - 1 / 12) * STEP < loop["expected"]["seconds"] < computing + 15 * STEP


@pytest.mark.processes
@pytest.mark.slow
def test_a_link_that_gains_nothing_gives_one_machines_loss_in_about_its_time(rehearse):
    loop = rehearse(2, 4, 40, {"program": "auto"})
    assert loop["expected"]["loss"] == pytest.approx(loop["plain"]["loss"], rel=0.02)
    assert loop["is_alone"]
    assert loop["expected"]["step_seconds"] == pytest.approx(STEP)
    assert 0.7 < loop["speed_up"] < 1  # five of the 40 steps are sent before that is known


@pytest.mark.processes
@pytest.mark.slow
def test_a_script_that_does_not_accumulate_streams_and_makes_fewer_steps(rehearse):
    loop = rehearse(4, 1, 120, {"program": "auto"})
    assert loop["plan"]["name"] == "streaming_sgd"
    steps = loop["expected"]["steps"]
    assert 60 <= steps < loop["plain"]["steps"] == 120
    assert loop["expected"]["seconds"] == pytest.approx(VALIDATION + steps * STEP, rel=0.1)


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.usefixtures("forked_workers")
@pytest.mark.parametrize(
    ("start", "settings", "cause"),
    [
        ("if os.environ.get('RANK') == '1': raise KeyError('a label')", {}, "rank 1 of the script has failed"),
        ("sys.exit(0)", {}, "has made no optimizer step within `quorate.distributed`"),
        ("if 'RANK' in os.environ: sys.exit(0)", {}, "has made 2 steps, but the 2 processes have made none"),
        ("if 'RANK' in os.environ: model(x).sum().backward(); optimizer.step()", {}, "processes began after step 1"),
        ("", {"federation": "fleet.json"}, "a rehearsal can't tell the time of a loop with `federation=`"),
    ],
)
def test_a_failure_is_passed_on_with_its_cause(monkeypatch, capsys, script, start, settings, cause):
    script.write_text(SCRIPT.replace("losses = []", f"losses = []\n{start}"))
    words = ("rehearse", script, "--machines", 2, "--link", "1Gbit/s", "--", 1, 2, json.dumps(settings))
    assert call(monkeypatch, *words) == 1
    message = " ".join(capsys.readouterr().err.partition("error: ")[2].split())
    assert cause in message
    assert ("KeyError: 'a label'" in message) == ("KeyError" in start)


def test_wrong_options_are_refused_before_the_script_runs(refused, script):
    assert refused(script, "--machines", 2, "--link", "100").startswith("--link: write a number with one of the units")
    assert refused(script, "--machines", 2, "--link", "0bit/s").startswith("--link must be more than 0")
    assert refused(script, "--machines", 2, "--link", "1gbit", "--round-trip", "20").endswith("--round-trip 20ms")
    assert refused("missing.py", "--machines", 2, "--link", "1gbit").startswith("there is no script `missing.py`")


@pytest.mark.parametrize("rate", ["100mbit", "100 Mbit/s", "12.5MB/s"])
def test_a_link_is_read_in_bytes_and_seconds(rate):
    assert rehearsal.read_link(8, rate, "20ms") == (8, 12.5e6, 0.02)


def test_the_table_has_both_runs_and_qualifies_the_speed_up_of_fewer_steps():
    text = Rehearsal(
        Outcome(1, 100.0, 600, 0.15, 0.25), Outcome(8, 25.0, 140, 0.16, 0.5), {"name": "streaming_sgd"}
    ).describe()
    assert [" ".join(each.split()) for each in text.splitlines()] == [
        "time steps usual step training loss",
        "1 machine, measured 100 s 600 0.15 s 0.25",
        "8 machines, expected 25 s 140 0.16 s 0.5",
        'plan: {"name": "streaming_sgd"}',
        "expected speed-up: 4.00 at most, since fewer steps may give a worse model; compare the losses",
    ]
