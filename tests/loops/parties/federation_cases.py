"""Cases of `test_processes.py`: scripts with their own data, and a real server."""

from __future__ import annotations

import json
import os
import runpy
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import quorate
from tests.integrations.launch import run_cases
from tests.loops.federation.machines import Federation
from tests.loops.federation.node_cases import start_node
from tests.loops.federation.parties.scripts import INPUTS, make_rows, solve
from tests.loops.parties.predictions import draw_rows, pool_rows, require_pooled_result

EXAMPLE = Path(__file__).parents[3] / "examples/federation/hospitals.py"
HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")
SIZES = (320, 96, 32)


def make_script(number, sizes=SIZES):
    x, y = make_rows(number, sizes[number])
    model = nn.Linear(INPUTS, 1, bias=False)
    return model, torch.optim.Adam(model.parameters(), 0.1), DataLoader(TensorDataset(x, y), 16, shuffle=True)


def take_step(model, optimizer, x, y):
    optimizer.zero_grad()
    (model(x) - y).square().mean().backward()
    optimizer.step()


def train_privately(number, federation):
    from opacus import PrivacyEngine

    model, optimizer, loader = make_script(number)
    engine = PrivacyEngine()
    model, optimizer, loader = engine.make_private(
        module=model, optimizer=optimizer, data_loader=loader, noise_multiplier=0.5, max_grad_norm=10.0
    )
    settings = {"workers": 3, "samples": SIZES[number], "secure_aggregation": False}  # the last party goes on alone
    with quorate.distributed(model, optimizer, "auto", federation=federation, **settings):
        for _ in range(2):
            for x, y in quorate.split_work(loader):
                take_step(model, optimizer, x, y)
    return sum(each[2] for each in engine.accountant.history), next(model.parameters()).detach()


def case_a_party_with_opacus_keeps_its_own_steps(where):
    with Federation(where) as federation:
        results = [each.result() for each in [federation.join(train_privately, number) for number in range(3)]]
    assert [steps for steps, _ in results] == [2 * rows // 16 for rows in SIZES]
    assert all(weight.equal(results[0][1]) for _, weight in results)


def train_without_samples(number, federation):
    model, optimizer, loader = make_script(number)
    with quorate.distributed(model, optimizer, "auto", federation=federation, workers=3):
        for _ in range(5):
            for x, y in loader:
                take_step(model, optimizer, x, y)
    return model.weight.detach()


def case_without_samples_a_longer_loop_ends_with_the_common_model(where):
    with Federation(where) as federation:
        machines = [federation.join(train_without_samples, number) for number in range(3)]
        assert all(each.result().equal(machines[0].result()) for each in machines)
        assert "this worker's loop has ended; it waits" in machines[2].log


def train_on_node(number, rank, size, federation):
    model, optimizer, loader = make_script(number)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 8 * len(loader))
    x, y = (each[rank::size] for each in loader.dataset.tensors)
    with quorate.distributed(model, optimizer, "auto", federation=federation, workers=2, samples=SIZES[number]):
        for _ in range(8):
            for batch in quorate.split_work(loader):
                take_step(model, optimizer, *batch)
                schedule.step()
            with torch.no_grad():
                pooled = quorate.pool_metrics(loss=(model(x) - y).square().mean(), samples=len(x))
        result = pool_rows(*(each[rank::size] for each in draw_rows(number, SIZES[number])))
    require_pooled_result(result, list(map(draw_rows, (0, 1), SIZES)))
    return model.weight.detach(), pooled["loss"]


def case_a_party_of_two_processes_counts_by_its_rows(where):
    with Federation(where) as federation:
        processes = [*start_node(federation, train_on_node, 0, 1), *start_node(federation, train_on_node, 1, 2)]
        weights, losses = zip(*(each.result() for each in processes), strict=True)
    assert all(each.equal(weights[0]) for each in weights)
    assert solve(SIZES[:2])(weights[0]) < 1.03
    x, y = (torch.cat(each) for each in zip(*map(make_rows, (0, 1), SIZES), strict=True))
    assert losses == pytest.approx([float((x @ weights[0].T - y).square().mean())] * 3, rel=1e-4)


def run_hospital(number, federation, data):
    sys.argv = ["hospitals.py", f"{data}/processed.{HOSPITALS[number]}.data", "--invitation", str(federation)]
    runpy.run_path(str(EXAMPLE), run_name="__main__")


def write_hospitals(folder):
    """Write files like those of the UCI Heart Disease data, whose labels follow from two inputs."""
    example = runpy.run_path(str(EXAMPLE))
    for number, (name, rows) in enumerate(zip(HOSPITALS, (150, 120, 30, 60), strict=True)):
        draws = torch.Generator().manual_seed(number)
        x = torch.randn(rows, 10, generator=draws) + 0.5 * number - 0.75
        table = torch.cat([x * example["SPREAD"] + example["USUAL"], torch.zeros(rows, 4)], 1)
        table[:, 13] = x[:, 0] + x[:, 9] + torch.randn(rows, generator=draws) > 0
        (folder / f"processed.{name}.data").write_text(
            "".join(",".join(map(str, each)) + "\n" for each in table.tolist())
        )
    return folder


@pytest.mark.slow
def case_the_hospitals_get_the_pooled_model_and_the_server_keeps_each_validated_one(where):
    example = runpy.run_path(str(EXAMPLE))
    with Federation(where) as federation:
        real = Path(os.environ.get("QUORATE_DATA", "none")).resolve() / "heart"
        folder = real if real.is_dir() else write_hospitals(federation.folder)
        logs = [each.wait() for each in [federation.join(run_hospital, number, data=folder) for number in range(4)]]
        print(*logs, sep="\n")
        lines = [json.loads(each) for each in (federation.run / "validations.jsonl").read_text().splitlines()]
        out = federation.folder / "third.safetensors"
        federation.command("export", federation.run, "--step", lines[2]["step"], "--out", out).wait()
    assert all("alone: loss" in each and "together: loss" in each and "no effect" not in each for each in logs)
    training, held_out = example["read_rows"]([folder / f"processed.{each}.data" for each in HOSPITALS])
    pooled = [example["train"](training, held_out, None, seed) for seed in range(3)]
    losses = [example["validate"](each, *held_out.tensors)["loss"] for each in pooled]
    print("pooled:", [example["validate"](each, *held_out.tensors) for each in pooled])
    assert (len(lines), lines[-1]["samples"]) == (example["EPOCHS"], len(held_out))
    assert lines[-1]["values"]["loss"] < 1.05 * max(losses)
    best = min(lines, key=lambda each: each["values"]["loss"])
    for file, line in ((out, lines[2]), (federation.run / "best.safetensors", best)):
        pooled[0].load_state_dict(load_file(file))
        assert example["validate"](pooled[0], *held_out.tensors) == pytest.approx(line["values"], rel=1e-5)


if __name__ == "__main__":
    run_cases(globals())
