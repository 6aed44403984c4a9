"""Scripts that accumulate, in a process group of any size, against the same scripts in one process."""

from __future__ import annotations

import io
import json
import os
import warnings
from contextlib import nullcontext, redirect_stderr
from functools import partial
from itertools import pairwise
from math import ceil

import pytest
import torch
import torch.distributed as dist

import quorate
from quorate.core.errors import QuorateError
from quorate.engines.processes.node import ProcessNode
from quorate.loops.group.processes import GroupProcesses
from quorate.programs.auto_choice import choice
from quorate.programs.auto_choice.handover import HandoverNode
from tests.integrations.launch import run_cases
from tests.loops.transports import gather, join
from tests.loops.work.accumulating_scripts import (
    INPUTS,
    Habits,
    Run,
    require_one_machines_model,
    run_script,
    run_text,
)
from tests.loops.work.drawn_cases import name_case, set_link

EXACT = partial(quorate.distributed, divide=True)
MEASURE = choice.Chooser._measure
LOOP = """
data = DataLoader(torch.arange(96), {size})
with distribute(model, optimizer):
    for epoch in range(2):
        for index, batch in split(enumerate(data)):
{body}
"""
STEP = """
            if {condition}:
                optimizer.step()
                optimizer.zero_grad()
"""


def write_loop(lines, condition="(index + 1) % 4 == 0", size=2):
    return LOOP.format(size=size, body=" " * 12 + lines + STEP.format(condition=condition))


def run_with_log(text, distribute):
    with redirect_stderr(io.StringIO()) as output:
        run = run_text(text, distribute)
    return run, gather(output.getvalue())[0]


def set_useless_link(patch):
    """Let `auto` find a link that gains nothing. The first step of nodes is exact, so that weights can be compared."""
    set_link(patch, 1e-3)
    patch.setattr(choice, "LEAST_BITS", 32)


def list_drawn():
    return [(seed, Habits.draw(seed)) for seed in range(*map(int, os.environ["SEEDS"].split()))]


def case_averaged_gradients_give_one_machines_weights_and_rates(folder):
    join()
    for seed, habits in list_drawn():
        with name_case(f"seed {seed}: {habits}"):
            plain = run_script(habits)
            run = run_script(habits, partial(EXACT, bits=32 if seed % 2 else None))
            require_one_machines_model(plain, run)
            own = ceil(habits.count / dist.get_world_size())
            if habits.loss == "mean" and habits.clips != "each batch":  # the others keep some steps whole
                assert len(run.batches) <= len(plain.batches) * own / habits.count + 3 * habits.count + 12


def case_auto_divides_on_a_fast_link_and_makes_whole_steps_if_that_gains_nothing(folder):
    join()
    size = dist.get_world_size()
    for bits, count in [(1e6, 2 * size), (1e6, size + 1), (1, 2 * size)]:
        habits = Habits(count=count, length=6 * count, clips="the step", loader="own generator")
        plain = run_script(habits)
        with name_case(f"{count} micro-batches at {bits} bits") as patch:
            set_link(patch, bits)
            patch.setattr(choice, "LEAST_BITS", 32)
            run, log = run_with_log(habits.write(), partial(quorate.distributed, program="auto"))
        if bits == 1:
            assert "dividing the steps would gain nothing" in log, log
        else:
            assert "which gives one machine's model" in log, log
            assert len(run.batches) < 2 * len(plain.batches) / count + 2 * count, log
        require_one_machines_model(plain, run)


def case_whole_steps_without_an_exchange_give_one_machines_weights_and_rates(folder):
    join()
    for seed, habits in list_drawn():
        if habits.clips == "each batch" or habits.cadence == "from zero":
            continue  # the first read of the gradients follows a single batch, so the first steps are local ones
        with name_case(f"seed {seed}: {habits}") as patch:
            set_link(patch, 1e-3)
            run = run_script(habits, partial(quorate.distributed, program="auto"))
            require_one_machines_model(run_script(habits), run)


def list_plans(text, first_seconds, exchanging, **settings):
    """Return the strategies of `auto` for a script whose first batch takes `first_seconds`, and the others 100 s."""
    seconds = [0.0]
    plans = []
    begin = HandoverNode.begin

    def compute():
        seconds[0] += 100 if seconds[0] else first_seconds

    async def measure_links(node, training, timings):
        return timings.with_links(0.0, exchanging / training.initial().dtype.itemsize / training.layout.numel)

    async def measure_each_link(node, training, timings):
        return timings, [1.0] * node.size

    def note_plan(node, way, state):
        if way.until:
            plans.append((node.done, way.period, way.codec, way.parts))
        begin(node, way, state)

    with name_case(f"a first batch of {first_seconds} s") as patch:
        warnings.filterwarnings("ignore", ".*the same first batch")
        set_link(patch, 1)
        patch.setattr(choice, "measure_links", measure_links)
        patch.setattr("quorate.programs.auto_choice.crew.measure_each_link", measure_each_link)
        patch.setattr(choice.Chooser, "_measure", MEASURE)
        patch.setattr(ProcessNode, "now", lambda _: seconds[0])
        patch.setattr(GroupProcesses, "read_own_seconds", lambda _: seconds[0])
        patch.setattr(HandoverNode, "exchange_seconds", property(lambda _: exchanging, lambda *_: None), raising=False)
        patch.setattr(HandoverNode, "begin", note_plan)
        run_text(text, partial(quorate.distributed, program="auto", **settings), Run(pause=compute))
    return plans


def case_a_slow_first_batch_does_not_change_the_plans_of_auto(folder):
    join()
    backward = "run.loss(batch, 'mean').backward()"
    single = write_loop(backward, "True", size=12)
    for text, exchanging, begins_locally in [
        (single, 2000, True),
        (single.replace("split(", "iter("), 2000, True),
        (single.replace("split(", "iter("), 10, True),
        (write_loop(backward), 2000, False),
        (write_loop(backward), 10, False),
    ]:
        even = list_plans(text, 100, exchanging)
        assert list_plans(text, 40_000, exchanging) == even, (text, even)
        assert (even[0][1] > 1) == begins_locally, even
        assert (even[-1][1] > 1) == (begins_locally and exchanging > 100), even
    # A batch that may be cut keeps one machine's model until the second step has shown its time.
    even, slow = (list_plans(single, each, 2000, cut_batches=True) for each in (100, 40_000))
    assert slow[:2] == [(0, 1, "", 0.0), (1, *even[0][1:])], slow
    assert slow[2:] == even[1:], (slow, even)


def case_a_setting_forbids_the_division(folder):
    join()
    text = write_loop("run.loss(batch, 'mean').backward()")
    for settings, own in [({"divide": False}, 4), ({"max_gain": 1}, 4)]:
        with name_case(str(settings)) as patch:
            set_link(patch, 16)
            steps = []
            run = Run()
            run.optimizer.register_step_post_hook(lambda *_, steps=steps, run=run: steps.append(len(run.batches)))
            run_text(text, partial(quorate.distributed, program="auto", **settings), run)
        # The first steps are whole or fully divided, until their times are known.
        assert sorted({later - earlier for earlier, later in pairwise(steps[4:])}) == [own], settings


def case_what_is_no_plain_sum_gives_one_machines_model(folder):
    join()
    backward = "run.loss(batch, 'mean').backward()"
    penalty = "(run.loss(batch, 'mean') + model.bias.sum() * (index % 4 == 3)).backward()"
    for text, reason in [
        (write_loop(f"{backward}; run.events.append(0)", "len(run.events) % 4 == 0"), ""),
        (write_loop(penalty), ""),
        (write_loop(f"optimizer.zero_grad(); {backward}"), ""),
        (write_loop(f"{backward}; model.bias.grad.mul_(0.5)"), "reads or changes its gradients"),
    ]:
        with name_case(text):
            run, log = run_with_log(text, partial(EXACT, max_gain=1))
            require_one_machines_model(run_text(text), run)
            assert reason in log, log
            assert (len(run.batches) == 96) == bool(reason)


def case_a_gradient_that_depends_on_earlier_batches_is_found_or_declared(folder):
    join()
    lines = "loss = run.loss(batch, 'mean'); (loss * baseline).backward(); baseline = 1 + loss.item() * (index % 4 < 3)"
    text = "baseline = 1.0" + write_loop(lines)
    for settings in ({}, {"reuse_outputs": False}):
        run, log = run_with_log(text, partial(EXACT, **settings))
        require_one_machines_model(run_text(text), run)
        assert ("runs the forward passes of all micro-batches" in log) == (not settings), log
        assert len(run.batches) < 60


def case_a_dependence_that_begins_later_stops_the_run_and_a_later_weight_does_not(folder):
    join()
    lines = "loss = run.loss(batch, 'mean'); (loss * ({} if epoch else 1)).backward(); baseline = loss.item()"
    weighted = write_loop(lines.format("1 / (1 + index)"))
    run, log = run_with_log(weighted, EXACT)
    require_one_machines_model(run_text(weighted), run)
    assert "forward passes" not in log, log
    dependent = write_loop(lines.format("baseline"))
    require_one_machines_model(run_text(dependent), run_text(dependent, partial(EXACT, reuse_outputs=False)))
    with pytest.raises(QuorateError, match="has begun to use earlier batches"):
        run_text(dependent, EXACT)


def case_left_over_micro_batches_that_are_clipped_count_as_no_step(folder):
    join()
    lines = "run.loss(batch, 'mean').backward(); torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)"
    _, log = run_with_log(write_loop(lines, "(index + 1) % 5 == 0"), EXACT)
    assert "18 steps did the work of 18" in log, log


def case_left_over_micro_batches_leave_equal_running_statistics(folder):
    join()
    model = torch.nn.Sequential(torch.nn.Linear(8, 4), torch.nn.BatchNorm1d(4)).double()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with EXACT(model, optimizer):
        for epoch in range(3):
            for index, rows in quorate.split_work(enumerate(list(torch.arange(92).split(4)))):
                model(INPUTS[rows].flatten(0, 1)).square().mean().backward()
                if (23 * epoch + index) % 4 == 3:
                    optimizer.step()
                    optimizer.zero_grad()
            first, *others = gather(model[1].running_var.tolist())
            assert all(each == first for each in others)


def case_modules_that_a_script_chains_run_once_for_each_own_batch(folder):
    def train(distribute, split, split_step):
        torch.manual_seed(0)
        model = torch.nn.ModuleList([torch.nn.Linear(8, 8), torch.nn.Linear(8, 1)]).double()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        calls = []
        drawn = set()
        model[1].register_forward_pre_hook(lambda *_: calls.append(None))
        with distribute(model, optimizer):
            for index, rows in split(enumerate(list(torch.arange(180).split(1 if split_step is None else 6)))):
                for row in [rows] if split_step is None else split_step(rows):
                    model[1](model[0](INPUTS[row]).tanh()).square().mean().backward()
                if split_step is not None or index % 6 == 5:
                    optimizer.step()
                    optimizer.zero_grad()
                    drawn.add(torch.rand(()).item())
        assert len(drawn) == 30
        return torch.nn.utils.parameters_to_vector(model.parameters()), len(calls)

    join()
    for inner, plain_inner in [(None, None), (quorate.split_step, iter)]:
        weights, calls = train(EXACT, quorate.split_work, inner)
        torch.testing.assert_close(weights, train(lambda *_: nullcontext(), iter, plain_inner)[0])
        assert calls <= 15 + 28 * ceil(6 / dist.get_world_size()), calls


def case_the_summary_has_the_facts_and_each_can_be_given(folder):
    rank = join()
    text = write_loop("run.loss(batch, 'mean').backward()")
    facts = {"accumulation": 4, "reuse_outputs": True, "data": "same"}
    counts = []
    for given in ({}, facts):
        run = run_text(text, partial(EXACT, summary=folder.with_suffix(".json"), **given))
        require_one_machines_model(run_text(text), run)
        counts.append(len(run.batches))
        assert rank or json.loads(folder.with_suffix(".json").read_text())["script"] == facts
    assert rank or counts[1] < counts[0]  # the first worker computes no whole step for a check


def case_a_loop_that_is_left_after_each_step_gets_different_batches(folder):
    join()
    text = (
        write_loop("run.loss(batch, 'mean').backward()", "True").replace("range(2)", "range(12)") + " " * 12 + "break"
    )
    with name_case("break"):
        warnings.simplefilter("ignore")
        batches = gather(run_text(text, EXACT).batches[-1])
    assert batches[0] != batches[1]


def case_steps_of_varying_length_clip_the_average(folder):
    join()
    text = write_loop("run.loss(batch, 'mean').backward()", "index % 8 in (2, 5, 7)")
    text = text.replace("optimizer.step()", "run.events.append(float(model.bias.grad.norm())); optimizer.step()")
    with name_case("varying"):
        warnings.simplefilter("ignore")
        norms = gather(run_text(text, quorate.distributed).events)
    assert norms[0] == norms[1], norms


def case_an_inner_loop_is_told_of_split_step(folder):
    join()
    text = write_loop("for each in batch.split(2): run.loss(each, 'mean').backward()", "True", size=8)
    assert "quorate.split_step" in run_with_log(text, EXACT)[1]
    steps = "for each in batch.split(2): run.loss(each, 'mean').backward(); optimizer.step(); optimizer.zero_grad()"
    assert "quorate.split_step" not in run_with_log(write_loop(steps, "False", size=8), EXACT)[1]


def case_another_accumulation_in_a_later_epoch_is_followed(folder):
    join()
    text = write_loop("(run.loss(batch, 'mean') / count).backward()", "(index + 1) % count == 0")
    text = text.replace("range(2):\n", "range(3):\n        count = [8, 4, 6][epoch]\n")
    require_one_machines_model(run_text(text), run_text(text, EXACT))


def case_a_count_over_all_epochs_loses_no_micro_batch(folder):
    join()
    for batches in (20, 19):
        model = torch.nn.Linear(batches, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        loader = torch.utils.data.DataLoader(torch.eye(batches))
        with quorate.distributed(model, optimizer, "synchronous_sgd", divide=True):
            for epoch in range(4):
                for index, x in quorate.split_work(enumerate(loader)):
                    model(x).sum().backward()
                    if (epoch * len(loader) + index + 1) % 8 == 0:
                        optimizer.step()
                        optimizer.zero_grad()
        # Each weight counts its batch; the last incomplete group has no step.
        expected = torch.arange(4 * batches // 8 * 8).remainder(batches).bincount()
        torch.testing.assert_close(-model.weight.detach()[0], expected.float())


def case_cut_batches_give_one_machines_model(folder):
    join()
    text = write_loop("model(INPUTS[batch]).square().mean().backward(); run.batches.append(batch)", "True", size=19)
    run = run_text(text, partial(quorate.distributed, cut_batches=True))
    require_one_machines_model(run_text(text), run)
    assert len(run.batches[2]) <= ceil(19 / dist.get_world_size())


def case_a_script_that_has_divided_its_batch_gets_one_machines_model(folder):
    rank = join()
    size = dist.get_world_size()
    text = """
with distribute(model, optimizer):
    for step in split(range(12)):
        for batch in torch.arange(step * 12, step * 12 + 12).view({size}, -1)[{rank}].split(1):
            (model(INPUTS[batch]).square().mean() / (12 // {size})).backward()
        optimizer.step()
        optimizer.zero_grad()
"""
    if 12 % size:
        return
    with name_case("a range of steps") as patch:
        set_link(patch, 1e6)
        distribute = partial(quorate.distributed, program="auto", already_divided=True)
        run, log = run_with_log(text.format(size=size, rank=rank), distribute)
    require_one_machines_model(run_text(text.format(size=1, rank=0)), run)
    assert "12 steps did the work of 12 in" in log
    assert f"computed {1 / size:.0%} of the gradients" in log, log
    with pytest.raises(QuorateError, match="DistributedSampler"):
        run_text(write_loop("run.loss(batch, 'mean').backward()", "True"), distribute)


if __name__ == "__main__":
    run_cases(globals())
