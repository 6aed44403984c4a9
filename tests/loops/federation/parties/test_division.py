"""The workers of a virtual federation divide one machine's steps, and share coded gradients through their server."""

from __future__ import annotations

from contextlib import nullcontext
from functools import cache, partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import RecipeError
from quorate.loops.federation.parties.terms import VALUES
from quorate.loops.federation.setup import Settings
from quorate.programs.rounds.messages import InvalidMessage, Packet, Term, Total
from quorate.programs.rounds.record import Record
from tests.loops.federation.virtual import Machine, World
from tests.loops.roles import is_computed

pytestmark = pytest.mark.integration
SLOW = pytest.mark.slow

COUNT, STEPS, WIDTH = 6, 48, 192  # two buckets
ENTRIES = 2 * WIDTH**2
_DRAWS = torch.Generator().manual_seed(0)
INPUTS = torch.randn(STEPS * COUNT, 8, 16, generator=_DRAWS) @ torch.randn(16, WIDTH, generator=_DRAWS) / 4
TARGETS = (INPUTS @ torch.randn(WIDTH, WIDTH, generator=_DRAWS) / WIDTH**0.5).tanh()


def train(distribute=None, pause=lambda: None, has_own_count=False, now=float):
    """Return the last weights and loss, and each step's batches and gradient."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    split = iter if distribute is None else quorate.split_work
    steps = {}
    batches = []
    count = 0
    with nullcontext() if distribute is None else distribute(model, optimizer, steps=STEPS):
        for index, batch in split(enumerate(list(range(len(INPUTS))))):
            if is_computed():
                pause()
                batches.append(batch)
            ((model(INPUTS[batch]) - TARGETS[batch]).square().mean() / COUNT).backward()
            count += 1
            if (count if has_own_count else index + 1) % COUNT == 0:
                length = float(nn.utils.clip_grad_norm_(model.parameters(), 1.0))
                steps[index // COUNT] = SimpleNamespace(batches=batches, length=length, time=now())
                batches = []
                optimizer.step()
                optimizer.zero_grad()
    loss = (model(INPUTS) - TARGETS).square().mean().item()
    return SimpleNamespace(weights=nn.utils.parameters_to_vector(model.parameters()).detach(), loss=loss, steps=steps)


train_alone = cache(train)


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr("quorate.loops.distributed._count_processes", lambda: 1)
    return World(monkeypatch)


def start(world, numbers=range(3), at=0.0, budget=1e5, program="auto", has_own_count=False, **settings):
    """Start workers whose micro-batches take a second, and whose links carry some bits for each weight in a step."""

    def work(machine, federation):
        distribute = partial(quorate.distributed, program=program, federation=federation, workers=3, **settings)
        return train(distribute, partial(machine.sleep, 1.0), has_own_count, lambda: world.now)

    return [world.start(work, number, at, rate=budget * ENTRIES / 8 / COUNT) for number in numbers]


def list_bits(machine):
    totals = [each.header for each in machine.received if isinstance(each.header, Total)]
    return [each.bits for each in totals if each.roll]


def list_batches(runs, step):
    return sorted(batch for run in runs for batch in run.steps[step].batches)


def require_one_machines_quality(runs):
    assert all(torch.equal(each.weights, runs[0].weights) for each in runs)
    assert runs[0].loss == pytest.approx(train_alone().loss, rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(("budget", "bits"), [(48, [2]), pytest.param(2000, [2, 8], marks=SLOW), (1e5, [2, 32])])
def test_auto_takes_one_machines_steps_with_the_bits_that_are_free(world, budget, bits):
    machines = start(world, budget=budget)
    runs = world.run()
    require_one_machines_quality(runs)
    assert list_bits(machines[0]) == bits
    assert world.now < 0.55 * len(INPUTS)
    for step in range(2, STEPS):
        assert list_batches(runs, step) == train_alone().steps[step].batches
        assert len({each.steps[step].length for each in runs}) == 1


def test_synchronous_sgd_with_32_bits_has_one_machines_weights(world):
    start(world, program="synchronous_sgd", divide=True, bits=32)
    for run in world.run():
        assert torch.allclose(run.weights, train_alone().weights, atol=1e-5)


@SLOW
def test_synchronous_sgd_sends_about_the_bits_that_it_is_given(world):
    world.heard = []
    start(world, program="synchronous_sgd", divide=True, bits=2)
    require_one_machines_quality(world.run())
    terms = [each for number, each in world.heard if not number and isinstance(each.header, Term)]
    sent = sum(each.count_bytes() for each in terms if each.header.step == 20)
    assert 1 < 8 * sent / ENTRIES < 2


@pytest.mark.filterwarnings("ignore:.*only 2 of the 3 workers")
def test_the_others_take_over_the_micro_batches_of_a_lost_worker(world):
    machines = start(world, program="synchronous_sgd", divide=True, bits=32)
    world.at(30, machines[0].kill)
    runs = world.run()
    plain = train_alone()
    assert all(list_batches(runs, step) == plain.steps[step].batches for step in range(14, STEPS))
    require_one_machines_quality(runs)


def test_a_step_that_lacks_a_share_has_the_gradient_of_the_other_micro_batches(world):
    def work(machine, federation):
        model = nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        gradients = []
        with quorate.distributed(model, optimizer, "auto", federation=federation, workers=3, codec="identity"):
            for index in quorate.split_work(range(80)):
                if is_computed():
                    machine.sleep(1.0)
                (model.weight.sum() / 4).backward()  # of which the first worker has two
                if (index + 1) % 4 == 0:
                    gradients.append(model.weight.grad.item())
                    optimizer.step()
                    optimizer.zero_grad()
        return gradients

    machines = [world.start(work, number) for number in range(3)]
    world.at(15, machines[0].kill)
    for gradients in world.run():
        assert gradients == pytest.approx([1.0] * 20)


@pytest.mark.parametrize("event", [pytest.param("newcomer", marks=SLOW), "cut", pytest.param("crash", marks=SLOW)])
def test_all_decode_the_same_gradients_after_a_new_roll(world, event):
    machines = start(world, budget=32)
    if event == "newcomer":
        start(world, range(3, 6), at=30, budget=32)
    else:
        world.at(30, partial(machines[1].cut if event == "cut" else world.crash, 3))
    runs = world.run()
    assert len(list_bits(machines[0])) > 1
    for step in range(STEPS - 8, STEPS):
        assert list_batches(runs, step) == train_alone().steps[step].batches
        lengths = [each.steps[step].length for each in runs]
        assert lengths == [lengths[0]] * len(runs)
    assert all(torch.equal(each.weights, runs[0].weights) for each in runs)
    assert runs[0].loss < 1.1 * train_alone().loss


def test_a_script_that_counts_its_micro_batches_itself_is_divided(world):
    start(world, has_own_count=True)
    runs = world.run(until=1e4)
    require_one_machines_quality(runs)
    assert list_batches(runs, 20) == train_alone().steps[20].batches


@pytest.mark.slow
@pytest.mark.parametrize(("budget", "settings"), [(1, {}), pytest.param(8, {"secure_aggregation": True}, marks=SLOW)])
def test_on_a_link_that_gains_nothing_each_worker_makes_one_machines_steps_in_its_time(world, budget, settings):
    start(world, budget=budget, **settings)
    runs = world.run(until=1e4)
    require_one_machines_quality(runs)
    assert sum("and one machine's 6 s" in each for each in world.lines) == 1
    assert not world.problems
    for step in range(12, STEPS):
        assert all(each.steps[step].batches == train_alone().steps[step].batches for each in runs)
    assert runs[0].steps[STEPS - 2].time - runs[0].steps[STEPS - 22].time < 1.1 * 20 * COUNT


@pytest.mark.filterwarnings("ignore:`machine.world")  # in which the script's frame finds the server's model
def test_workers_that_make_their_steps_alone_draw_the_same_random_numbers(world, monkeypatch):
    pause = Machine._pause

    def pause_with_own_generator(machine):
        with torch.random.fork_rng():
            pause(machine)

    monkeypatch.setattr(Machine, "_pause", pause_with_own_generator)

    def work(machine, federation):
        model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout())
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        losses = []
        with quorate.distributed(model, optimizer, "auto", federation=federation, workers=3):
            for index in quorate.split_work(range(14 * COUNT)):
                if is_computed():
                    machine.sleep(1.0)
                loss = model(INPUTS[index]).square().mean()
                loss.backward()
                losses.append(loss.item())
                if (index + 1) % COUNT == 0:
                    optimizer.step()
                    optimizer.zero_grad()
        return losses[-COUNT:]

    for number in range(3):
        world.start(work, number, rate=ENTRIES / 16 / COUNT)
    first, *others = world.run(until=1e4)
    assert others == [first, first]


@SLOW
def test_a_newcomer_joins_workers_that_make_their_steps_alone(world):
    start(world, budget=2)
    start(world, [3], at=190, budget=2)
    runs = world.run(until=1e4)
    assert all(torch.equal(each.weights, runs[0].weights) for each in runs)
    assert runs[0].loss < 1.1 * train_alone().loss


@SLOW
def test_workers_with_masks_divide_their_steps_in_masked_words(world):
    world.heard = []
    start(world, secure_aggregation=True)
    runs = world.run()
    require_one_machines_quality(runs)
    assert list_batches(runs, 20) == train_alone().steps[20].batches
    assert not any(VALUES in each.tensors for _, each in world.heard if isinstance(each.header, Term))


def change_terms(machine, change):
    def tamper(packet):
        if isinstance(packet.header, Term) and packet.header.coded and packet.header.step == 20:
            return change(packet)
        return packet

    machine.tamper = tamper


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "problem"),
    [
        pytest.param(lambda content: content[:-1], "coded gradients that can't be decompressed", marks=SLOW),
        # The first block of vectors gets the scale NaN. It follows the flags and the one block of the exact numbers.
        (lambda content: content.index_fill(0, torch.arange(19, 29), 0xFF), "NaN or huge values"),
    ],
)
def test_the_server_leaves_a_wrong_message_out_of_the_mean(world, change, problem):
    machines = start(world, budget=32)

    def change_values(packet):
        return Packet(packet.header, {**packet.tensors, VALUES: (change(packet.tensors[VALUES][0]),)})

    change_terms(machines[2], change_values)
    require_one_machines_quality(world.run())
    assert set(world.problems) == {(2, "fault", f"has sent {problem}, and is left out of a sum")}


@pytest.mark.slow
def test_the_server_refuses_a_format_that_is_larger_than_the_model(world):
    def enlarge(packet):
        coded = packet.header.coded.model_copy(update={"blocks": (1 << 40, 0, 0, 0)})
        return Packet(packet.header.model_copy(update={"coded": coded}), packet.tensors)

    change_terms(start(world)[2], enlarge)
    with pytest.raises(InvalidMessage, match=r"coded gradients with \d+ entries"):
        world.run()


@pytest.mark.parametrize(
    ("program", "settings", "message"),
    [
        ("auto", {"bits": 2}, "averaged in each step"),
        ("synchronous_sgd", {"bits": 3}, "one of 2, 4, 8, 32"),
        ("synchronous_sgd", {"bits": 2, "samples": 10}, "with `samples`"),
        ("synchronous_sgd", {"bits": 2, "secure_aggregation": True, "workers": 3}, "with `secure_aggregation`"),
    ],
)
def test_wrong_bits_are_refused(program, settings, message):
    with pytest.raises(RecipeError, match=message):
        Settings.from_arguments(program, None, settings)


@pytest.mark.slow
def test_a_run_that_0_9_has_stored_with_a_divided_stream_goes_on_with_one_machines_steps(world):
    machines = start(world, budget=32, divide=False)

    def restart_all():
        for machine in machines:
            machine.kill()
        record = world.stored[0].model_dump(mode="json")
        del record["pace"]["divides"], record["pace"]["has_divided"]
        record["pace"] |= {"parts": 3.0, "divided_gain": 0.95, "boost": 0.6, "worth": 3.0}
        world.stored = (Record.model_validate(record), world.stored[1])
        assert world.stored[0].pace.boost == 1
        world.crash(1)
        start(world, at=world.now + 2, budget=32)

    world.at(60, restart_all)
    world.start(lambda machine, federation: machine.sleep(70), 9)  # keeps the world running
    runs = [each for each in world.run() if each is not None]
    assert world.rounds[-1].pace.divides
    assert list_batches(runs, STEPS - 1) == train_alone().steps[STEPS - 1].batches
    assert runs[0].loss < 2 * train_alone().loss
