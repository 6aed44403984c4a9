from __future__ import annotations

import copy

import pytest
import torch
from torch.utils.data import DataLoader

import quorate
from quorate.core.errors import QuorateError, QuorateWarning
from quorate.loops.federation.worker.script_end import _Allowance, _Verdict
from tests.loops import habits


def train(machine, count, seconds, at_end=lambda model: None, **settings):
    """Return the steps that the script has made, the seconds after the run's end, and the model."""
    model, optimizer = habits.create()
    host = habits.Host(pause=lambda: machine.sleep(seconds))
    made, ended = 0, None
    with quorate.distributed(model, optimizer, "local_sgd", period=7, **settings) as loop:
        for made in range(1, count + 1):
            host.train(model, habits.TRAIN[made % 10], optimizer)
            ended = ended or (loop.is_over and machine.now())
        at_end(model)
    return made, machine.now() - (ended or 0), model.state_dict()


@pytest.mark.integration
@pytest.mark.parametrize(("seconds", "reaches_end"), [(0.5, True), (1.0, False)])
def test_a_latecomer_goes_on_for_half_a_minute_at_most(world, recwarn, seconds, reaches_end):
    for number in range(2):
        world.start(train, number, at=40 * seconds * number, count=60, steps=60, seconds=seconds)
    (_, _, final), (made, after, model) = world.run()
    torch.testing.assert_close(model, final, rtol=0, atol=0)
    assert (made == 60) == reaches_end
    assert after < (30 if reaches_end else 11)
    said = [str(each.message) for each in recwarn]
    assert len(said) == (not reaches_end)
    for text in said:
        assert "left at habits.py:" in text
        assert "later validations and saves have not run; the server has the final model" in text


@pytest.mark.integration
@pytest.mark.parametrize("has_epochs", [True, False])
def test_a_latecomers_passes_over_its_training_data_are_cut_short(world, has_epochs):
    def script(machine, **settings):
        model, optimizer = habits.create()
        host = habits.Host(pause=lambda: machine.sleep(1.0))
        loader = DataLoader(habits.TRAIN.repeat(4, 1, 1), None)
        saved = None
        with quorate.distributed(model, optimizer, "local_sgd", period=7, steps=120, **settings):
            for epoch in range(3):
                batches = iter(loader)
                for batch in batches if has_epochs else range(40):
                    host.train(model, batch if has_epochs else next(batches), optimizer)
                saved = (epoch, len(list(loader)), model[0].weight.tolist())
        return saved, machine.now(), len(list(loader))

    for number in range(2):
        world.start(script, number, at=100 * number)
    with pytest.warns(QuorateWarning, match="3 passes over the training data" if has_epochs else "left at `next"):
        (final, ended, _), (saved, later, length) = world.run()
    assert saved == (final if has_epochs else None)
    assert later < ended + 10
    assert length == 40


def test_a_loop_that_is_longer_than_the_run_is_left_without_a_warning(world, recwarn):
    world.start(train, 0, count=10**6, steps=10, seconds=0.1)
    assert world.run()[0][0] == 13
    assert not recwarn


@pytest.mark.integration
@pytest.mark.parametrize("at_end", [copy.deepcopy, torch.nn.Module.state_dict, habits.Host().validate])
def test_a_last_use_before_the_last_average_is_reported(world, at_end):
    world.start(train, 0, count=10, seconds=0.1, at_end=at_end)
    with pytest.warns(QuorateWarning) as caught:
        world.run()
    assert "lacks the final model; repeat it after the loop has ended" in str(caught[-1].message)
    assert "`steps=10`" in str(caught[-1].message)


@pytest.mark.integration
def test_a_script_stops_soon_after_it_has_saved_its_own_model(world, recwarn):
    def script(machine, **settings):
        model, optimizer = habits.create()
        host = habits.Host()
        with quorate.distributed(model, optimizer, "local_sgd", steps=12, period=4, overlap=0, **settings) as loop:
            for step in range(1, 13):
                host.train(model, habits.TRAIN[0], optimizer)
                with loop.common():
                    host.validate(model)
                if step in (4, 9):
                    habits.save(model)
                assert step < 11

    world.start(script, 0)
    with pytest.raises(QuorateError, match="the script saves this worker's own model"):
        world.run()
    assert not recwarn


def test_without_a_with_a_script_that_cant_reach_its_end_fails_and_says_why(world):
    def script(machine, **settings):
        model, optimizer = habits.create()
        quorate.start(model, optimizer, "local_sgd", steps=3, **settings)
        with pytest.raises(SystemExit, match="nor has the code after the loop"):  # noqa: PT012
            while True:
                optimizer.step()
        quorate.finish()

    world.start(script, 0)
    world.run()


@pytest.mark.integration
def test_a_script_that_exits_as_planned_ends_the_run_and_an_interrupted_one_is_told_what_it_has(world, capsys):
    def script(machine, error, **settings):
        def stop(_):
            raise error

        with pytest.raises(type(error)):
            train(machine, 10 + 9 * (machine.number == 0), 0.1, stop, **settings)

    world.start(script, 0, error=SystemExit(0))
    world.start(script, 1, error=KeyboardInterrupt())
    world.run()
    assert world.stored[0].is_over
    assert capsys.readouterr().err.count("interrupted: the model is this worker's own") == 1


@pytest.mark.parametrize(("loaded", "verdict"), [(0, _Verdict.HURRY), (80, _Verdict.GO_ON)])
def test_the_steps_of_a_loaded_checkpoint_are_not_left_to_do(loaded, verdict):
    allowance = _Allowance(0.0)
    assert [allowance.judge(float(made), made, loaded, 100, None) for made in range(10)][-1] == verdict
