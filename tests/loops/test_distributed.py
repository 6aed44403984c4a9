from __future__ import annotations

import json
import runpy
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch

from quorate.core.errors import QuorateError
from quorate.loops.distributed import distributed
from quorate.loops.federation.worker import loop as federated
from quorate.loops.group.split_batches import split_batches
from quorate.loops.work.work import OPEN
from tests.forked import as_torchrun
from tests.integrations.launch import in_tiers, require_cases_pass

SCRIPT = """
import json
import os

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import quorate

data = TensorDataset(torch.arange(8.0)[:, None])
model = nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)


def train(loader):
    seen = []
    for (x,) in loader:
        seen += x.int().flatten().tolist()
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()
    return sorted(seen)


with quorate.distributed(model, optimizer, "local_sgd", period=4):
    every = train(DataLoader(data, batch_size=2, shuffle=True))
    part = train(DataLoader(data, batch_size=2, sampler=DistributedSampler(data)))
with open(os.environ["SCRIPT"] + os.environ["RANK"], "w") as file:
    json.dump([every, part, model.weight.item()], file)
"""


@pytest.mark.processes
def test_each_process_gets_all_data_or_a_sampler_s_part_and_all_end_with_one_model(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    as_torchrun("tests.engines.processes.script_program", 2, tmp_path, SCRIPT=str(tmp_path / "script.py"))
    found = [json.loads((tmp_path / f"script.py{rank}").read_text()) for rank in range(2)]
    (every, part, weight), (other_every, other_part, other_weight) = found
    assert every == other_every == sorted(part + other_part) == list(range(8))
    assert weight == other_weight


ADVERSARIES = """
import json
import os

import torch
from torch import nn

import quorate

torch.manual_seed(0)
real, noise = torch.randn(8, 3) + 2, torch.randn(8, 2)
# A bias before BatchNorm has only rounding errors as its gradient, which Adam would turn into whole steps.
make, judge = nn.Sequential(nn.Linear(2, 3, bias=False), nn.BatchNorm1d(3)), nn.Linear(3, 1)
makes, judges = (torch.optim.Adam(each.parameters(), 0.01) for each in (make, judge))
with quorate.distributed(make, makes), quorate.distributed(judge, judges):
    for _ in range(5):
        judges.zero_grad()
        (judge(make(noise).detach()) - judge(real)).sigmoid().mean().backward()
        judges.step()
        makes.zero_grad()
        (-judge(make(noise))).sigmoid().mean().backward()
        makes.step()
with open(os.environ["SCRIPT"] + os.environ.get("RANK", "alone"), "w") as file:
    json.dump([each.flatten().tolist() for each in (*make.parameters(), *judge.parameters())], file)
"""


@pytest.mark.processes
def test_two_models_train_against_each_other_as_on_one_process(tmp_path, monkeypatch):
    script = tmp_path / "script.py"
    script.write_text(ADVERSARIES)
    as_torchrun("tests.engines.processes.script_program", 2, tmp_path, SCRIPT=str(script))
    monkeypatch.setenv("SCRIPT", str(script))
    with torch.random.fork_rng():
        runpy.run_path(str(script))
    alone, *together = (json.loads((tmp_path / f"script.py{rank}").read_text()) for rank in ("alone", 0, 1))
    assert together[0] == together[1]
    for one, other in zip(alone, together[0], strict=True):
        assert one == pytest.approx(other, abs=1e-5)


SPLIT = """
import json
import os
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import quorate

data = TensorDataset(torch.arange(62.0)[:, None])
model = nn.Linear(1, 1)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
passes, sizes = [], []
with quorate.distributed(model, optimizer, "auto"):
    loader = quorate.split_batches(DataLoader(data, batch_size=16, shuffle=True))
    for _ in range(5):
        passes.append([])
        for (x,) in loader:
            sizes.append(len(x))
            passes[-1] += x.int().flatten().tolist()
            time.sleep(0.01 * len(x) * (1 + 3 * int(os.environ["RANK"])))
            optimizer.zero_grad()
            (model(x / 62) - x / 62).square().mean().backward()
            optimizer.step()
with open(os.environ["SCRIPT"] + os.environ["RANK"], "w") as file:
    json.dump([passes, sizes, model.weight.item()], file)
"""


@pytest.mark.slow
@pytest.mark.processes
def test_batches_are_split_by_speed_and_each_sample_is_used_once_in_a_pass(tmp_path):
    (tmp_path / "script.py").write_text(SPLIT)
    as_torchrun("tests.engines.processes.script_program", 2, tmp_path, SCRIPT=str(tmp_path / "script.py"))
    (fast, sizes, weight), (slow, fewer, same) = (
        json.loads((tmp_path / f"script.py{rank}").read_text()) for rank in range(2)
    )
    assert weight == same
    assert all(sorted(one + other) == list(range(62)) for one, other in zip(fast, slow, strict=True))
    assert (sizes[0], fewer[0]) == (8, 8)
    assert sizes[-2] > 1.5 * fewer[-2]


def test_without_other_processes_a_loader_stays_as_it_is():
    loader = torch.utils.data.DataLoader([1, 2, 3])
    assert split_batches(loader) is loader


@pytest.mark.promise
@pytest.mark.processes
def test_a_loop_is_a_good_guest_in_a_script_with_its_own_process_group(tmp_path):
    assert as_torchrun("tests.loops.guest_program", 2, tmp_path).count("passed") == 2


@pytest.mark.processes
def test_two_sites_with_fsdp2_train_as_two_unsharded_workers(tmp_path):
    assert as_torchrun("tests.loops.sharded_program", 4, tmp_path).count("passed") == 4


@pytest.mark.promise
@pytest.mark.processes
def test_buffers_loaded_weights_and_join_behave_as_with_ddp(tmp_path):
    assert as_torchrun("tests.loops.state_program", 3, tmp_path).count("passed") == 3


@pytest.mark.processes
def test_loops_stream_fragments_as_plain_pytorch_does(tmp_path):
    require_cases_pass("streaming_cases", tmp_path, package="loops", ranks=3)


@pytest.mark.promise
@pytest.mark.processes
@in_tiers("quick", "rest")
def test_scripts_end_with_the_right_files_rates_and_metrics(tmp_path, tiers):
    require_cases_pass("script_cases", tmp_path, package="loops", tiers=tiers)


@pytest.mark.processes
@in_tiers("quick", "rest")
def test_scripts_get_the_same_results_warnings_and_errors_with_both_transports(tmp_path, tiers):
    require_cases_pass("parity_cases", tmp_path, package="loops", tiers=tiers)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"use_masks": True}, "hides each"),
        ({"dp": True}, "Opacus"),
        ({"spot_checks": 1}, "check the workers"),
        ({"audited": object()}, "needs a server"),
        ({"federation": "none.json", "offload": "yes"}, "`offload` must be"),
        *(({"federation": "none.json", "run": each}, "`run` must be") for each in (3, "", "a/b", "x" * 256)),
    ],
)
def test_misplaced_or_wrong_settings_of_a_federation_are_explained(settings, message):
    with pytest.raises(QuorateError, match=message), distributed(None, None, "auto", **settings):
        pass


@pytest.mark.parametrize("program", ["mine.py:train", print])
def test_a_users_program_may_have_a_setting_named_like_a_protection(monkeypatch, program):
    monkeypatch.setattr("quorate.loops.distributed.LoopSettings", lambda *_: None)
    with distributed(None, None, program, mask=1) as loop:
        assert loop is None


def test_nested_federated_loops_get_their_own_settings_and_are_open_to_split_work(monkeypatch):
    def make_loop(
        model, optimizer, chosen, federation, group, timeout, objects, offload, audited, run, own, *_, accept
    ):
        loop = SimpleNamespace()
        transport = SimpleNamespace(party=SimpleNamespace(own=own), processes=None, has_server=False)
        loop._script = SimpleNamespace(has_own_model=bool, uses=SimpleNamespace(), division=SimpleNamespace())
        loop._step = SimpleNamespace(script=loop._script, transport=transport)
        loop.settings = (chosen.steps, timeout, offload, audited, run)
        return nullcontext(loop)

    monkeypatch.setattr(federated, "FederatedLoop", make_loop)
    audited = SimpleNamespace(steps=7)
    common = {"federation": "none.json", "audited": audited}
    model = torch.nn.Linear(1, 1)
    with distributed(model, None, "auto", offload=True, run="a", **common) as outer:
        with distributed(model, None, "auto", timeout=9, steps=5, **common) as inner:
            assert [(each.loop, each.length) for each in OPEN.get()] == [(outer, 7), (inner, 5)]
        assert [each.loop for each in OPEN.get()] == [outer]
    assert outer.settings == (7, 300, True, audited, "a")
    assert inner.settings == (5, 9, None, audited, None)
    assert outer._script.may_repeat_data
