"""Secure aggregation on a virtual clock."""

from __future__ import annotations

import json
from statistics import fmean

import pytest
import torch

import quorate
from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.keys import Signer
from quorate.core.messages import Ragged
from quorate.loops.federation.masks import holder
from quorate.loops.federation.masks.holder import Holder, add_masks
from quorate.loops.federation.masks.unmasking import Committee, find_key_problem
from quorate.loops.federation.questions import write_bytes
from quorate.loops.federation.setup import Settings
from quorate.privacy.secure_aggregation import Refused
from quorate.programs.rounds.messages import Hello, Packet, Update, Upload, WantsModel
from quorate.programs.rounds.server import Server
from tests.loops.federation import virtual
from tests.loops.federation.machines import create, make_batch, require_same, take_step, train_by_hand
from tests.loops.federation.virtual import make_keys
from tests.loops.work.scripts import Noise

pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")


def train(machine, steps=10, prepare=lambda *_: None, each_step=lambda *_: None, **settings):
    model, optimizer = create()
    prepare(model, optimizer)
    settings = {"program": "diloco", "period": 4, "overlap": 0, "secure_aggregation": True} | settings
    with quorate.distributed(model, optimizer, steps=steps, **settings) as loop:
        while not loop.is_over:
            machine.sleep(1.0)
            each_step(machine.number, model, loop)
            take_step(model, optimizer, make_batch(machine.number, loop.steps))
    return model.state_dict()


def run(world, workers=3, function=train, **settings):
    world.heard = []
    for number in range(workers):
        world.start(function, number, workers=workers, **settings)
    return world.run()


def list_updates(world):
    return [packet for _, packet in world.heard if isinstance(packet.header, Update)]


@pytest.mark.integration
@pytest.mark.parametrize(("workers", "codec", "tolerance"), [(3, "identity", 1e-4), (5, None, 0.02)])
def test_masked_diloco_equals_the_algorithm_by_hand(world, workers, codec, tolerance):
    require_same(run(world, workers, codec=codec), train_by_hand(workers, 10, 4), tolerance)
    assert list_updates(world)[-1].tensors["0"][1].dtype == (torch.int32 if codec else torch.int8)
    assert any("can't reject a harmful one" in each for each in world.machines[0].lines)


@pytest.mark.promise
@pytest.mark.parametrize("rate", [1e-6, 0.3])
@pytest.mark.parametrize("program", ["local_sgd", "streaming_sgd"])
def test_no_step_is_lost_at_any_scale_and_each_sample_counts_once(world, program, rate):
    def walk(machine, **settings):
        model = torch.nn.ParameterList([torch.zeros(400, 3)])
        optimizer = torch.optim.SGD(model.parameters(), rate)
        rounds = {"period": 3} if program == "local_sgd" else {"fragments": 2, "overlap": 1}
        with quorate.distributed(
            model, optimizer, program, secure_aggregation=True, steps=18, **rounds, **settings
        ) as loop:
            loop.set_batch_sizes([(10, 20, 30)[machine.number]])
            for _ in range(18):
                machine.sleep(1.0)
                model[0].grad = -torch.eye(3)[machine.number].repeat(400, 1)
                optimizer.step()
        return model[0].mean(0) / rate

    assert run(world, function=walk)[0].tolist() == pytest.approx([3, 6, 9], rel=0.02)


def test_changes_that_round_to_zero_join_no_sum_until_the_scale_is_finer(world):
    def walk(machine, **settings):
        model = torch.nn.ParameterList([torch.zeros(3, dtype=torch.float64)])
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        settings |= {"period": 1, "overlap": 0, "steps": 4, "downlink": "identity"}
        with quorate.distributed(model, optimizer, "local_sgd", secure_aggregation=True, **settings):
            for step in range(4):
                machine.sleep(1.0)
                model[0].grad = -torch.eye(3).double()[machine.number] * (
                    0.01 if step and machine.number else 0.3 if step else 0.6
                )
                optimizer.step()
        return model[0].tolist()

    assert run(world, function=walk)[0] == pytest.approx([0.5, 0.21, 0.21], abs=1e-3)
    assert [len(each.steps) for each in world.rounds[:4]] == [3, 0, 0, 3]


@pytest.mark.integration
def test_the_server_gets_a_logged_value_only_as_a_mean_of_three(world):
    def add_scheduler(model, optimizer):
        world.schedulers.append(torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer))
        world.schedulers[-1].step(0.4321)

    def log(number, *_):
        quorate.log({"loss": 10.0**number, "of three" if number else "of one": number + 1, f"of two {number // 2}": 1})

    run(world, 4, each_step=log, prepare=add_scheduler)
    assert [each.values for each in world.rounds[1:]] == [{"loss": fmean([1, 10, 100, 1000]), "of three": 3}] * 2
    assert not any(each.header.report.values or each.header.first_batch for each in list_updates(world))
    assert not any("0.4321" in str(packet.header) for _, packet in world.heard)


@pytest.mark.integration
def test_a_server_that_asks_for_plain_updates_and_models_gets_none(world, monkeypatch):
    def make_plain_server(setup, *arguments):
        settings = setup.settings.model_copy(update={"secure_aggregation": False})
        return Server(setup.model_copy(update={"settings": settings}).make_method(), *arguments)

    monkeypatch.setattr(virtual, "make_server", make_plain_server)
    world.at(6.5, lambda: world.server._outbox.append((2, Packet(WantsModel()))))
    run(world)
    assert len(list_updates(world)) == 9
    assert not any(each.tensors for each in list_updates(world))
    initial, later = (packet.tensors for _, packet in world.heard if isinstance(packet.header, Upload))
    torch.testing.assert_close(later, initial, rtol=0, atol=0)


@pytest.mark.integration
def test_a_worker_with_a_checkpoint_keeps_its_model(world):
    with pytest.raises(RunError, match="may show its data"):
        run(world, prepare=lambda model, optimizer: take_step(model, optimizer, make_batch(0, 0)))
    assert not any(packet.tensors for _, packet in world.heard)


@pytest.mark.integration
def test_a_changed_buffer_is_refused(world):
    with pytest.raises(QuorateError, match="persistent=False"):
        run(
            world,
            prepare=lambda model, _: model.register_buffer("seen", torch.zeros(1)),
            each_step=lambda _, model, loop: model.seen.add_(1),
        )


@pytest.mark.integration
def test_a_sum_that_a_crash_has_lost_is_not_repeated_with_one_worker_less(world):
    def crash():
        world.crash(1)
        world.machines[3].kill()

    world.at(4.0055, crash)  # the holders' replies are on their way
    world.at(7, lambda: sent.extend(each for each in list_updates(world) if each.tensors))
    sent = []
    require_same(run(world, 4))
    assert len(sent) == 4
    assert not world.rounds[0].steps
    assert len([each for each in list_updates(world) if each.tensors and each.header.step == 4]) == 4


@pytest.mark.integration
def test_a_worker_whose_weights_jump_reloads_the_model(world):
    def spoil(number, model, loop):
        if (number, loop.steps) == (1, 5):
            model[0].weight.data[0, 0] = 100.0

    run(world, 4, each_step=spoil, outlier_ratio=10)
    assert [sorted(each.steps) for each in world.rounds] == [[0, 1, 2, 3], [0, 2, 3], [0, 1, 2, 3]]


@pytest.mark.integration
def test_an_upload_with_a_damaged_envelope_is_named_and_the_others_go_on(world):
    def damage(packet):
        if "0" in packet.tensors:
            packet.tensors["0"][-1][-1] ^= 1
        return packet

    world.at(1, lambda: setattr(world.machines[2], "tamper", damage))
    run(world, 4)
    assert set(world.list_faults()) == {2}
    assert world.count_steps() == {0: 10, 1: 10, 3: 10}


@pytest.mark.integration
def test_pinned_workers_send_nothing_to_a_server_that_admits_a_stranger(world, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    keys = make_keys(5)
    monkeypatch.setattr("quorate.loops.federation.setup.Setup.describe_difference", lambda *_: None)
    world.heard = []
    for number in range(3):
        world.start(train, number, members=[*keys[:2], keys[4]] if number < 2 else None)
    with pytest.raises(Refused, match="`members` does not list"):
        world.run()
    assert not any(packet.tensors for number, packet in world.heard if number < 2 and packet.header.kind == "update")
    hello = next(packet.header for number, packet in world.heard if number == 2)
    assert find_key_problem(3, hello, None) is None
    assert "does not list" in find_key_problem(3, hello, keys)
    assert "no valid key" in find_key_problem(3, Hello(process=0), None)


@pytest.mark.slow
def test_auto_raises_the_rate_by_the_masked_agreement(world):
    def work(machine, **settings):
        noise = Noise(machine.number, 75, lambda: machine.sleep(1.0))
        with quorate.distributed(noise.model, noise.optimizer, "auto", secure_aggregation=True, steps=75, **settings):
            for _ in quorate.split_work(range(75)):
                noise.step()

    run(world, function=work)
    assert world.rounds[-2].pace.boost == pytest.approx(2.5, abs=0.25)
    assert not any(each.pace.skew for each in world.rounds)


@pytest.mark.slow
def test_auto_corrects_different_data_under_masks(world):
    def fit(machine, **settings):
        model = torch.nn.ParameterList([torch.zeros(512)])
        optimizer = torch.optim.Adam(model.parameters(), 0.02)
        generator = torch.Generator().manual_seed(machine.number)
        target = 3.0 * (torch.arange(512) % 3 == machine.number)
        with quorate.distributed(model, optimizer, "auto", secure_aggregation=True, steps=340, **settings):
            for _ in range(340):
                machine.sleep(1.0)
                model[0].grad = model[0].detach() - target - 0.3 * torch.randn(512, generator=generator)
                optimizer.step()
        return model[0].mean().item()

    assert run(world, function=fit)[0] == pytest.approx(1.0, abs=0.12)


class Holders:
    """Four workers, of which the first one answers."""

    def __init__(self):
        self.all = [Holder(each, Signer(bytes([each]) * 32), None, 1000) for each in range(4)]
        self.rows = Committee(0, {number: each.key for number, each in enumerate(self.all)}).announce()

    def upload(self, workers=range(4), subject=b"terms"):
        words = (torch.zeros(8, dtype=torch.int8),)
        return [add_masks(words, subject, self.rows, self.all[each].begin_upload())[-1] for each in workers]

    def ask(self, envelopes, layout=((8, 8),), weight=1):
        weights = torch.tensor([weight] + [1] * (len(envelopes) - 1), dtype=torch.int32)
        request = {"uploads": Ragged((torch.stack(envelopes), weights)), "streams": (torch.eye(6)[0].byte(),)}
        request |= {"subject": write_bytes(b"terms"), "form": write_bytes(json.dumps([4, layout]).encode())}
        return self.all[0].reply("sum", request)


@pytest.mark.parametrize(
    ("trick", "says"),
    [
        (lambda net: net.ask(net.upload([0, 1])), "minimum is 3"),
        (lambda net: net.ask(net.upload([0, 1, 1])), "once"),
        (lambda net: net.ask(net.upload(), weight=8), "once"),
        (lambda net: net.ask(net.upload([0]) + net.upload([1, 2], b"another scale")), "not valid"),
        (lambda net: net.ask(net.upload(), [[32, 2]]), "not valid"),
        (lambda net: net.ask(net.upload(), [[32, 1 << 40]]), "does not fit"),
        (
            lambda net: add_masks((torch.zeros(8).char(),), b"", net.rows[:2], net.all[0].begin_upload()),
            "2 key holders",
        ),
    ],
)
def test_a_holder_opens_nothing_but_a_sum_of_three_on_equal_terms(trick, says):
    with pytest.raises(Refused, match=says):
        trick(Holders())


def test_a_holder_opens_each_upload_once_also_after_it_has_forgotten_it(monkeypatch):
    monkeypatch.setattr(holder, "_REMEMBERED", 4)
    net = Holders()
    first = net.upload()
    net.ask(first)
    with pytest.raises(Refused, match="in another sum"):
        net.ask(first[:3])
    net.ask(net.upload())
    with pytest.raises(Refused, match="too old"):
        net.ask(first[:3])


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"workers": 2}, "at least 3"),
        ({"aggregator": "median"}, "`audits` can check"),
        ({"codec": "int2"}, "leave out `codec`"),
        ({"members": ["anna"]}, "quorate federation key"),
        ({"epsilon": 3}, "Opacus"),
        ({"secure_agg": True}, "secure_aggregation=True"),
    ],
)
def test_settings_that_masks_rule_out_are_refused(settings, says):
    with pytest.raises(RecipeError, match=says):
        Settings.from_arguments("auto", None, {"secure_aggregation": True} | settings)


def test_masks_without_a_federation_are_refused():
    with (
        pytest.raises(RecipeError, match="with `federation=`"),
        quorate.distributed(*create(), secure_aggregation=True),
    ):
        pass


@pytest.mark.integration
def test_the_others_are_told_whom_they_wait_for(world):
    for number in range(3):
        world.start(train, number, workers=3, steps=20)
    world.at(6.5, lambda: world.machines[2].cut(30.0))
    first, *others = world.run()
    require_same(others, first, 0.0)
    text = "step 4: waiting for workers; a round needs 3, and has 2: `w2` is not connected"
    assert [each.lines.count(text) for each in world.machines] == [1, 1, 0]


@pytest.mark.integration
def test_a_run_goes_on_after_a_restart_from_an_older_folder_with_one_worker_a_period_ahead(monkeypatch):
    world = virtual.World(monkeypatch, store_every=1000)

    def pause(number, model, loop):
        if number and loop.steps == 14:
            world.machines[number].sleep(20.0)

    for number in range(3):
        world.start(train, number, workers=3, steps=40, program="local_sgd", overlap=None, each_step=pause)
    world.at(14.5, lambda: world.crash(10.0))
    world.at(20.0, lambda: world.machines[0].cut(25.0))
    first, *others = world.run()
    require_same(others, first, 0.0)
    assert world.rounds[-1].step == 40
