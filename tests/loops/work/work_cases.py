"""`split_work` on two workers, against the same script in plain PyTorch."""

from __future__ import annotations

import copy
import io
import random
import warnings
from contextlib import ExitStack, redirect_stderr
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import quorate
from quorate.core.errors import QuorateError, QuorateWarning
from quorate.integrations.epochs import Epochs
from tests.integrations.launch import run_cases
from tests.loops import habits
from tests.loops.federation.virtual import World
from tests.loops.optimizers import SearchingRate
from tests.loops.transports import gather, join, run_in_federation, run_in_group
from tests.loops.work import scripts
from tests.loops.work.scripts import STREAM, Noise


def require_work_of_one_machine(script, run, settings):
    plain = script()
    first, second = run(lambda rank, distribute, pause: script(rank, partial(distribute, **settings), pause))
    assert first.events == second.events == plain.events, (script, first.events, second.events, plain.events)
    assert 0.5 * plain.made <= first.made < 0.8 * plain.made, (script, first.made)
    assert first.decayed == pytest.approx(plain.decayed, rel=0.05), (script, first.decayed, plain.decayed)
    if hasattr(plain, "seen"):
        assert {*first.seen, *second.seen} == set(plain.seen)
        assert not set(first.seen[:20]) & set(second.seen[:20])


def case_a_frameworks_resumed_epoch_repeats_no_batch(folder):
    run = Noise(join(), 100)
    counters = SimpleNamespace(get_step=lambda: run.made, get_last_step=int, skip=lambda batches, steps: None)
    counters.counts_micro_batches = True
    counters.get_accumulation = lambda: 1
    loader = DataLoader(torch.arange(40), shuffle=True)
    seen = []
    with quorate.distributed(run.model, run.optimizer), ExitStack() as stack:
        epochs = Epochs(counters, stack)
        assert epochs.can_split(loader)
        for first in (0, 20):
            epoch = epochs.begin(loader, first)
            while len(seen) < 8 + 8 * bool(first):
                batch = int(next(epoch))
                seen += [batch] * run.step()
            epochs.end()
    assert len(set().union(*gather(seen))) == 32


def case_a_group_does_the_work_of_one_machine_in_fewer_steps(folder):
    join()
    for script in scripts.ALL:
        for settings in ({}, STREAM):
            require_work_of_one_machine(script, run_in_group, settings)


def case_a_federation_does_so_too(folder):
    for script in scripts.ALL[join() :: 2]:
        require_work_of_one_machine(script, run_in_federation, STREAM)


def case_a_latecomer_reaches_the_clock_and_the_speed_up_is_the_measured_one(folder):
    def work(machine, federation):
        distribute = partial(quorate.distributed, federation=federation, workers=2, **STREAM)
        return scripts.count_steps(machine.number, distribute, partial(machine.sleep, 1.0)), machine.now()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("quorate.loops.distributed._count_processes", lambda: 1)
        world = World(patch)
        for number, time in enumerate((0, 0, 25.5)):
            world.start(work, number, at=time)
        (first, seconds), _, (late, _) = world.run()
    assert first.events == scripts.count_steps().events
    assert late.events[-4:-2] == first.events[-4:-2]
    assert late.events[-1] == first.events[-1]
    assert late.made < first.made - 20
    assert late.decayed == first.decayed
    speed_up = world.machines[0].lines[-1].rpartition("speed-up of ")[2].split()[0].rstrip(".")
    assert float(speed_up) == pytest.approx(80 / seconds, rel=0.03)


def case_the_raised_rate_moves_the_model_as_far_as_one_machine(folder):
    def train(distribute, drift, optimizer):
        run = Noise(join(), 60, weight_decay=0.0, **optimizer)
        with distribute(run.model, run.optimizer):
            for _ in quorate.split_work(range(60)):
                run.step(drift)
        return run.model[0].mean().item(), run.made

    for optimizer in ({}, {"kind": torch.optim.SGD, "momentum": 0.85}):
        distance, made = train(quorate.distributed, 0.15, optimizer)
        # The rate is never below the script's, at which Adam moves further with the mean of two gradients.
        assert 0.85 < distance / train(scripts.plainly, 0.15, optimizer)[0] < (1.15 if optimizer else 1.35), distance
        assert made < 54, made
    assert train(quorate.distributed, 30.0, {})[1] == 60  # more samples don't help


def case_each_scheduler_gets_the_calls_of_one_machine(folder):
    def train(distribute):
        run = Noise(join(), 60)
        schedulers = [torch.optim.lr_scheduler.ExponentialLR(run.optimizer, 0.99) for _ in range(3)]
        with distribute(run.model, run.optimizer, scheduler=schedulers):
            for step in quorate.split_work(range(60)):
                run.step()
                schedulers[step > 21].step()
                if step % 10 == 5:
                    schedulers[2].step()
        return [each.last_epoch for each in schedulers]

    assert train(quorate.distributed) == train(scripts.plainly) == [22, 38, 6]


def case_an_overflow_keeps_the_gain_and_the_slowest_optimizer_decides(folder):
    run = Noise(join(), 30)
    scaler = torch.amp.GradScaler("cpu")
    torch.manual_seed(join())
    with quorate.distributed(run.model, run.optimizer) as loop:
        for step in quorate.split_work(range(30)):
            run.optimizer.zero_grad()
            scaler.scale(run.model[0] @ torch.randn(512) / step).backward()
            scaler.step(run.optimizer)
            scaler.update()
        assert loop.gain > 1.4
    optimizers = [torch.optim.Adam([each]) for each in run.model]
    with quorate.distributed(run.model, optimizers) as loop:
        for _ in quorate.split_work(range(10)):
            run.model.zero_grad()
            (run.model[0] @ torch.randn(512) + run.model[1]).backward()
            for each in optimizers:
                each.step()
        assert loop.gain == 1


def case_the_clock_follows_the_rate_with_both_transports(folder):
    def script(rank, distribute, pause):
        run = Noise(rank, 12)
        with distribute(run.model, run.optimizer, "streaming_sgd", fragments=2, adaptive_rate=True) as loop:
            for _ in quorate.split_work(range(12)):
                pause()
                run.step()
            return loop.gain

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("quorate.programs.scaling.rule.find_gain", lambda *_: 1.5)
        assert run_in_group(script)[0] == run_in_federation(script)[0] == 1.5


def train_noise(kind, skips_at=None, **settings):
    """Return a run of 30 steps, its last gain and the log, after checking that the workers' models are equal."""
    rank = join()
    run = Noise(rank, 30, kind=kind, weight_decay=0.0)
    with redirect_stderr(io.StringIO()) as output, quorate.distributed(run.model, run.optimizer, **settings) as loop:
        for _ in quorate.split_work(range(30)):
            if rank == 1 and run.made == skips_at and not run.events:
                run.note("skipped")
                continue
            run.step()
        gain = loop.gain
    first, second = gather(run.model[0].tolist())
    assert first == second
    return run, gain, gather(output.getvalue())[0]


def case_plain_sgd_gets_momentum_and_gains_within_the_users_limit(folder):
    for program in ("auto", "synchronous_sgd"):
        run, gain, log = train_noise(torch.optim.SGD, program=program)
        assert run.made < 27, (program, run.made)
        assert gain > 1.25
        assert "adds momentum to the steps of `SGD`" in log
        run, gain, _ = train_noise(torch.optim.SGD, program=program, max_gain=1.125)
        assert 1 < gain <= 1.125
        assert run.made >= 30 / 1.125


def case_added_momentum_keeps_the_replicas_equal_after_a_skipped_batch(folder):
    _, gain, log = train_noise(torch.optim.SGD, skips_at=8, program="synchronous_sgd")
    assert gain > 1.25
    assert "differ" not in log


def case_an_optimizer_that_sets_its_own_rate_keeps_it_and_is_told_so(folder):
    for program in ("auto", "synchronous_sgd"):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", QuorateWarning)
            run, gain, _ = train_noise(SearchingRate, program=program)
        assert (run.made, gain) == (30, 1)
        assert "`SearchingRate` sets its own learning rate" in gather([str(each.message) for each in caught])[0][0]


def case_a_checkpoint_has_the_clock(folder):
    def train(run, first, last):
        with quorate.distributed(run.model, run.optimizer) as loop:
            assert loop.steps == first
            for step in quorate.split_work(range(first, last)):
                run.step()
                assert loop.steps == step + 1
            assert 1.4 < loop.gain < 2
            return habits.save(run.optimizer.state_dict())

    resumed = Noise(join(), 50)
    resumed.optimizer.load_state_dict(train(Noise(join(), 50), 0, 20))
    train(resumed, 20, 40)


def case_a_validation_on_random_batches_has_one_result_and_the_training_has_different_ones(folder):
    def validate(run):
        run.model.eval()
        drawn = torch.rand(()).item() + random.random() + run.model[0].sum().item()
        run.model.train()
        return drawn

    for program in ("auto", "synchronous_sgd"):
        run = Noise(join(), 20)
        results = []
        batches = []
        with quorate.distributed(run.model, run.optimizer, program):
            for step in quorate.split_work(range(20)):
                if step % 8 == 0:
                    results += [validate(run), validate(run)]
                batch = torch.rand(()).item()
                batches += [batch] * run.step()
            results.append(validate(run))
            batches.append(torch.rand(()).item())
        assert gather(results) == [results, results]
        assert len(set(results)) == 7
        assert len(set().union(*gather(batches))) == 2 * len(batches)


def listen(script, **settings):
    """Return all that rank 0 has been told."""
    run = Noise(join(), 100)
    with warnings.catch_warnings(record=True) as caught, redirect_stderr(io.StringIO()) as output:
        warnings.simplefilter("always", QuorateWarning)
        with quorate.distributed(run.model, run.optimizer, **settings):
            script(run)
    return gather(output.getvalue() + "\n".join(str(each.message) for each in caught))[0]


def case_a_script_that_counts_for_itself_has_one_machines_counts_and_gets_no_warning(folder):
    def script(run):
        done = 0
        for index, _ in enumerate(quorate.split_work(list(range(40)))):
            run.step()
            done += 1  # noqa: SIM113
            if done % 10 == 0 or index * 32 % 1000 == 960:
                run.note(done)
        assert run.events == [(10, 10), (20, 20), (30, 30), (31, 31), (40, 40)]
        assert run.made < 32

    with warnings.catch_warnings(action="error"):
        run = Noise(join(), 100)
        with quorate.distributed(run.model, run.optimizer):
            script(run)


def take_steps(items, run):
    for _ in items:
        run.step()


def case_a_constraint_holds_in_a_stream_and_a_single_write_needs_an_average(folder):
    def train(write):
        run = Noise(join(), 100, weight_decay=0.0)
        weight = run.model[0]
        with quorate.distributed(run.model, run.optimizer, **STREAM) as loop:
            for step in quorate.split_work(range(120)):
                run.step()
                write(step, weight.data, loop)
        return weight.detach()

    def prune(step, weight, loop, synchronizes=False):
        if step == 60 and synchronizes:
            loop.synchronize()
        if step == 60:
            weight[:10] = 1000

    with warnings.catch_warnings(action="error"):
        assert train(lambda step, weight, loop: weight.clamp_(-0.01, 0.01)).abs().max() <= 0.01 + 1e-9
        assert train(lambda step, weight, loop: weight[:10].zero_())[:10].count_nonzero() == 0
        assert train(partial(prune, synchronizes=True))[:10].mean() == pytest.approx(1000, abs=1)
        unit = train(lambda step, weight, loop: weight.div_(weight.norm()))
        assert unit.norm().item() == pytest.approx(1, abs=0.1)
    with pytest.raises(QuorateError, match="as a weight decay does"):
        train(lambda step, weight, loop: weight.mul_(0.999))
    with pytest.raises(QuorateError, match="was changed once"):
        train(prune)


def case_two_gradients_for_one_update_are_one_step_with_no_average_between(folder):
    def train(distribute, is_sharpness_aware):
        run = Noise(join(), 100, kind=torch.optim.SGD, weight_decay=0.0, momentum=0.9)
        weight = run.model[0]
        with distribute(run.model, run.optimizer) as loop:
            for _ in quorate.split_work(range(60)):
                if is_sharpness_aware:
                    (weight[join()] + weight.sum()).backward()
                    before = weight.data.clone()
                    weight.data.add_(weight.grad / weight.grad.norm())
                    run.optimizer.zero_grad()
                run.backward(drift=1.0)
                if is_sharpness_aware:
                    weight.data.copy_(before)
                run.optimizer.step()
                run.optimizer.zero_grad()
        assert loop.steps == 60
        return weight.detach()

    # The gradient is the same at all weights, so the first one changes nothing.
    stream = partial(quorate.distributed, **STREAM)
    torch.testing.assert_close(train(stream, True), train(stream, False))
    train(quorate.distributed, True)


def case_files_in_different_orders_are_refused_and_a_process_may_always_have_less(folder):
    def read_files(lengths, run):
        for length in lengths:
            take_steps(quorate.split_work(range(length)), run)

    rank = join()
    assert "rank 0: " in listen(partial(read_files, [4 + 3 * rank] * 2), max_gain=1)
    with pytest.raises(QuorateError, match="read their files in different orders"):
        listen(partial(read_files, [[4, 7], [7, 4]][rank]), max_gain=1)


def case_a_small_layer_with_long_steps_is_no_instability(folder):
    rank = join()
    model = torch.nn.ParameterList([torch.zeros(50_000), torch.zeros(600)])
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    torch.manual_seed(rank)
    with quorate.distributed(model, optimizer, **STREAM | {"codec": "int2"}):
        for _ in quorate.split_work(range(150)):
            large, small = ((each * (1 + torch.randn_like(each))).sum() for each in model)
            (large + 100 * small).backward()
            optimizer.step()
            optimizer.zero_grad()
    assert model[1].mean().item() == pytest.approx(-10 * (150 - 9), rel=0.15)  # the sum of momentum's steps


def case_a_script_may_go_back_to_an_earlier_model_within_a_pass(folder):
    run = Noise(join(), 100)
    with quorate.distributed(run.model, run.optimizer, "auto") as loop:
        for epoch in range(3):
            for step in quorate.split_work(range(20)):
                run.step()
                if (epoch, step) == (0, 10):
                    best = copy.deepcopy((run.model.state_dict(), run.optimizer.state_dict()))
                if (epoch, step) == (1, 10):
                    run.model.load_state_dict(best[0])
                    run.optimizer.load_state_dict(best[1])
    assert loop.steps == run.scheduler.last_epoch == 60


def case_a_vocabulary_in_different_orders_is_refused(folder):
    def script(words, run):
        run.vocabulary = {word: number for number, word in enumerate(words)}
        for _ in quorate.split_work(range(2)):
            run.step()

    rank = join()
    listen(partial(script, "abc"))
    with pytest.raises(QuorateError, match="vocabulary` gives the same texts different numbers"):
        listen(partial(script, ["abc", "cab"][rank]))


def case_what_can_not_be_shortened_is_said(folder):
    rank = join()
    assert "shortens nothing" in listen(partial(take_steps, quorate.split_work(range(2))), program="diloco", period=2)
    with pytest.raises(QuorateError, match="different orders"):
        listen(partial(take_steps, quorate.split_work(random.Random(rank).sample(range(200), 200))))
    assert "no step" not in listen(lambda run: list(quorate.split_work(range(3))))  # it calls no model
    assert "rank 0: 1" in listen(partial(take_steps, quorate.split_work(range(1 + rank))))
    with pytest.raises(QuorateError, match="run at once"):
        listen(lambda run: [take_steps(quorate.split_work(range(2)), run) for _ in quorate.split_work(range(2))])


def case_split_data_are_not_split_again_and_others_are_said_to_multiply(folder):
    def script(loader, run):
        for batch in quorate.split_work(loader):
            run.events.append(batch)
            run.step()
        assert run.events == list(loader)

    rows = list(range(16))
    for loader in (DataLoader(rows[join() :: 2]), DataLoader(rows, sampler=DistributedSampler(rows))):
        assert "its own part" in listen(partial(script, loader))
        assert not listen(partial(take_steps, loader))
    loader = DataLoader(scripts.Rows(), batch_size=61)
    assert listen(partial(take_steps, loader)).count("passes over them multiply") == 1
    assert loader.dataset.loaded == list(range(122))


if __name__ == "__main__":
    run_cases(globals())
