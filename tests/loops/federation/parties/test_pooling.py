"""`pool_metrics` in a federation whose parties lack metrics, leave and return; on a virtual clock."""

from __future__ import annotations

import json
import math
import shutil
from collections import deque
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import quorate
from quorate.loops.parties import tallies
from quorate.programs.rounds.messages import Total
from tests.loops.federation.parties.pooled_runs import MASKS, read_warnings, start
from tests.loops.federation.parties.validations import HELD_OUT, CuriousServer, FolderWorld, Validating

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")]


@pytest.fixture
def world(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    world = FolderWorld(monkeypatch)
    world.heard = deque()
    return world


def have_all_numbers(validating):
    return not any(math.isnan(call.result["loss"]) for call in validating.calls)


@pytest.mark.parametrize("omits", [False, True])
@pytest.mark.parametrize("scale", [2e9, 1e300, 1e-300])
def test_a_metric_that_a_party_lacks_has_the_rows_of_the_others(world, omits, scale):
    validating = Validating(world, 3, lacking={0: [2]}, omits=omits, scale=scale)
    start(world, validating.validate, epochs=1)
    results, text = read_warnings(world)
    validating.check_numbers()
    assert results[0] == results[1] == results[2]
    assert "`recall` is NaN or missing at 1 of 3 parties" in text
    line = json.loads(Path("run/validations.jsonl").read_text())
    assert line["counts"]["recall"][:2] == [sum(HELD_OUT[:2]), 2]
    assert line["counts"]["loss"][:2] == [sum(HELD_OUT[:3]), 3]


@pytest.mark.parametrize("lacking", [[3], [1, 2, 3]])
def test_with_masks_a_metric_that_a_party_lacks_stays_unreadable(world, monkeypatch, lacking):
    server = CuriousServer(monkeypatch)
    validating = Validating(world, 4, lacking={0: lacking}, scale=1e300)
    start(world, validating.validate, count=4, masks=True)
    results, text = read_warnings(world)
    validating.check_numbers()
    assert have_all_numbers(validating)
    assert [math.isnan(each["recall"]) for each in results[0]] == [True, False]
    assert "returns NaN for `recall`" in text
    server.check(world, validating.list_secrets())


def test_the_curious_server_would_find_a_metric_without_its_random_words(world, monkeypatch):
    encode = tallies.encode
    monkeypatch.setattr(tallies, "encode", lambda rows, own, needs_all: encode(rows, own, False))
    server = CuriousServer(monkeypatch)
    validating = Validating(world, 4, lacking={0: [3]})
    start(world, validating.validate, count=4, masks=True, epochs=1)
    world.run()
    with pytest.raises(AssertionError):
        server.check(world, [HELD_OUT[3]])


@MASKS
def test_an_infinite_loss_is_not_left_out(world, masks):
    def validate(machine, model, epoch):
        return quorate.pool_metrics(loss=1.0 if machine.number else math.inf, other=2.0, samples=5)

    start(world, validate, masks=masks, epochs=1)
    results, text = read_warnings(world)
    assert all(math.isnan(each["loss"]) and each["other"] == 2 for (each,) in results)
    assert "infinite at a party" in text
    assert not Path("run/best.safetensors").exists()


@pytest.mark.parametrize(("count", "sizes", "is_pooled"), [(4, (0, 0), (1, 1)), (4, (7, 0), (1, 0)), (3, (0,), (0,))])
def test_with_masks_the_same_three_parties_must_always_have_rows(world, count, sizes, is_pooled):
    def validate(machine, model, epoch):
        return quorate.pool_metrics(loss=1.0, samples=9 if machine.number else sizes[epoch])["loss"]

    start(world, validate, count=count, masks=True, epochs=len(sizes))
    assert [[each == 1 for each in results] for results in world.run()] == [list(map(bool, is_pooled))] * count


@pytest.mark.slow
@MASKS
def test_a_validation_without_a_party_that_is_gone(world, monkeypatch, masks):
    server = CuriousServer(monkeypatch)
    validating = Validating(world, 4)

    def validate(machine, model, epoch):
        if (machine.number, epoch) == (3, 1):
            world.after(0, machine.kill)
            machine.sleep(1)
        return validating.validate(machine, model, epoch)

    start(world, validate, count=4, masks=masks, timeout=60)
    results, text = read_warnings(world)
    validating.check_numbers()
    assert math.isnan(results[0][1]["loss"])
    assert ("a validation needs all parties" if masks else "only 3 of the 4 parties") in text
    if masks:
        server.check(world, validating.list_secrets())


@MASKS
@pytest.mark.parametrize("loop_over", ["epochs", "batches", "batches, common"])
@pytest.mark.parametrize("moment", ["while one validates", "after one total"])
def test_all_get_the_pooled_result_when_the_server_restarts(world, masks, loop_over, moment):
    validating = Validating(world, 3)

    def validate(machine, model, epoch):
        if (machine.number, epoch, moment) == (0, 0, "while one validates"):
            world.after(1, lambda: world.crash(1))
            machine.sleep(3)
        return validating.validate(machine, model, epoch)

    def deliver(arrival):
        header = arrival.packet.header
        if isinstance(header, Total) and header.means and moment == "after one total" and not validating.calls:
            world.after(0, lambda: world.crash(1))
        type(first).deliver(first, arrival)

    (first, *_), _ = start(world, validate, masks=masks, loop_over=loop_over, epochs=3)
    first.deliver = deliver
    results = world.run()
    validating.check_numbers()
    if loop_over == "batches":  # the restart may leave the weights that the parties hold apart until a validation
        results = [each[::2] for each in results]
    assert not any(math.isnan(each["loss"]) for each in results[0])
    assert results[0] == results[1] == results[2]
    assert len(world.validations) == 3


@pytest.mark.slow
@MASKS
@pytest.mark.parametrize("loop_over", ["epochs", "steps"])
def test_a_restarted_party_repeats_the_validations_with_their_weights_and_keeps_its_best_file(world, masks, loop_over):
    validating = Validating(world, 3)

    def validate(machine, model, epoch):
        if machine is machines[0] and epoch == 4:
            world.after(0, machine.kill)
            restart(0, 5)
            machine.sleep(1)
        return validating.validate(machine, model, epoch)

    machines, restart = start(world, validate, masks=masks, epochs=6, loop_over=loop_over)
    *_, other, restarted = world.run()
    validating.check_numbers()
    validating.check_files()
    assert have_all_numbers(validating)
    assert restarted == other
    assert [each.parties for each, _ in world.validations] == [3] * 6
    best = load_file("run/best.safetensors")["weight"]
    assert all(torch.load(f"best{party}.pt")["weight"].equal(best) for party in range(3))


@MASKS
def test_a_party_that_is_killed_after_the_last_validation_gets_all_results_again(world, masks):
    validating = Validating(world, 3)

    def validate(machine, model, epoch):
        result = validating.validate(machine, model, epoch)
        if machine is machines[0] and epoch == 2:
            world.after(0, machine.kill)
            restart(0, 1)
            machine.sleep(1)
        return result

    machines, restart = start(world, validate, masks=masks, epochs=3)
    *_, other, restarted = world.run()
    validating.check_numbers()
    validating.check_files()
    assert restarted == other


def test_a_restarted_party_with_a_personal_layer_gets_no_earlier_results(world):
    losses = [0.5, 0.1, 0.4, 0.05]

    def validate(machine, model, epoch):
        head = torch.zeros(1, requires_grad=True)
        head.grad = torch.ones(1)
        torch.optim.SGD([head]).step()
        if machine is machines[0] and epoch == 2:
            world.after(0, machine.kill)
            restart(0, 1)
            machine.sleep(1)
        return quorate.pool_metrics(loss=losses[epoch], samples=5)["loss"]

    machines, restart = start(world, validate, epochs=4)
    (other, _, restarted), text = read_warnings(world)
    assert other == losses
    assert restarted == pytest.approx([math.nan] * 3 + losses[3:], nan_ok=True)
    assert "personal layers had other weights" in text


def test_a_restarted_party_without_split_work_joins_the_next_validation(world):
    validating = Validating(world, 3)

    def validate(machine, model, epoch):
        result = validating.validate(machine, model, epoch)
        if machine is machines[0]:
            world.after(0.35, machine.kill)
            restart(0, 5)
        return result

    machines, restart = start(world, validate, epochs=3, loop_over="batches, common")
    world.run()
    validating.check_numbers()
    assert [each.parties for each, _ in world.validations[:3]] == [3, 3, 3]


@pytest.mark.slow
def test_a_restarted_party_gets_no_result_that_it_would_take_for_the_best(world):
    losses = [0.5, 0.1, 0.4, 0.3, 0.05, 0.2]

    def validate(machine, model, epoch):
        if machine is machines[0] and epoch == 3:
            shutil.rmtree("run/federation/validated")
            world.after(0, machine.kill)
            world.after(0, lambda: world.crash(1))
            restart(0, 5)
            machine.sleep(1)
        return quorate.pool_metrics(loss=losses[epoch], samples=5)["loss"]

    machines, restart = start(world, validate, epochs=6)
    (other, _, restarted), text = read_warnings(world)
    assert other == losses
    assert restarted == pytest.approx([math.nan] * 4 + losses[4:], nan_ok=True)
    assert "has missed a validation with a better `loss`, 0.1" in text


@pytest.mark.parametrize(("loop_over", "is_pooled"), [("batches", False), ("batches, common", True)])
def test_metrics_of_the_parties_own_models_are_refused(world, loop_over, is_pooled):
    validating = Validating(world, 3)
    start(world, validating.validate, epochs=1, program="local_sgd", period=4, overlap=0, loop_over=loop_over)
    world.run()
    validating.check_numbers()
    assert have_all_numbers(validating) == is_pooled


@pytest.mark.slow
def test_weights_that_the_script_swaps_in_are_not_taken_for_the_servers_model(world):
    validating = Validating(world, 3)

    def validate(machine, model, epoch):
        before = model.weight.detach().clone()
        model.weight.data.mul_(0.5)
        validating.validate(machine, model, epoch)
        model.weight.data.copy_(before)

    start(world, validate, epochs=1)
    world.run()
    validating.check_numbers()
    assert have_all_numbers(validating)
    assert not Path("run/best.safetensors").exists()


def test_what_a_script_without_split_work_writes_after_a_validation_stays(world):
    def validate(machine, model, epoch):
        quorate.pool_metrics(loss=1.0, samples=5)
        model.weight.data.fill_(100.0 if not epoch else model.weight.mean().item())
        return model.weight.mean().item()

    start(world, validate, loop_over="batches")
    assert all(each[1] > 95 for each in world.run())  # six steps of 0.3 later
