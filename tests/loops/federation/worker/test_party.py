"""Scripts with `samples=` in a federation, on a virtual clock."""

from __future__ import annotations

import re
from collections import deque

import pytest
import torch

import quorate
from quorate.core.errors import QuorateError, QuorateWarning, RecipeError, RunError
from quorate.loops.federation.parties.terms import describe_terms
from quorate.loops.federation.setup import Settings, Setup
from quorate.programs.rounds.messages import PARAMETERS, Term, Update
from tests.loops.federation.parties.scripts import BATCH, solve, train

pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
SIZES = (320, 96, 32)
MASKS = pytest.mark.parametrize("masks", [False, True], ids=["plain", "masked"])


def start(world, sizes=SIZES, **settings):
    return [world.start(train, party, rows=rows, workers=len(sizes), **settings) for party, rows in enumerate(sizes)]


def validate(run):
    with torch.no_grad():
        loss = (run.model(run.x) - run.y).square().mean()
    run.results.append((quorate.pool_metrics(loss=loss, samples=len(run.x))["loss"], run.model.weight.detach().clone()))


@pytest.mark.promise
@MASKS
def test_parties_of_different_sizes_find_the_least_squares_of_their_pooled_rows(world, masks):
    start(world, secure_aggregation=masks)
    runs = world.run()
    assert all(each.weight.equal(runs[0].weight) for each in runs)
    assert solve(SIZES)(runs[0].weight) < 1.02
    assert all(each.indices == [sum(SIZES) // BATCH - 1] * 6 for each in runs)
    assert [each.schedule.last_epoch for each in runs] == [each.total for each in runs]


@pytest.mark.slow
def test_the_run_says_once_that_it_takes_more_batches_than_the_pooled_script(world):
    machines = start(world)
    world.run()
    (line,) = [each for each in machines[0].lines if "close to overfitting" in each]
    gain, batches = map(float, re.findall(r"\d\.\d", line))
    assert gain * batches == pytest.approx(len(SIZES), rel=0.1)


@pytest.mark.parametrize(("masks", "size"), [(False, "0.312 MB"), (True, "2 MB")])
def test_the_announced_upload_has_16_bits_for_each_parameter_with_masks(masks, size):
    settings = Settings(secure_aggregation=masks, workers=3)
    shapes = (("w", (1000, 1000)),)
    setup = Setup(settings=settings, dtype="float32", parameters=shapes, statistics=(), buffer_bytes=0, frozen=0)
    assert describe_terms(setup).endswith(f"upload of about {size}")


@pytest.mark.integration
def test_the_last_line_compares_with_the_pooled_data_and_spares_no_party(world):
    machines = start(world, epochs=1)
    world.run()
    (line,) = [each for each in machines[0].lines if "did the work of" in each]
    assert "One process with the pooled data would need" in line
    assert "would do" not in line
    assert "about as fast" not in line


@pytest.mark.slow
def test_equal_weighting_minimises_the_mean_of_the_parties_losses(world):
    start(world, weighting="equal")
    weight = world.run()[0].weight
    assert solve(SIZES, weighting="equal")(weight) < 1.02 < 1.1 < solve(SIZES)(weight)


@pytest.mark.integration
@MASKS
def test_fedavg_weights_each_party_by_its_rows(world, masks):
    def pull(machine, federation, rows):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        settings = {"samples": rows, "workers": 3, "period": 2, "overlap": 0, "secure_aggregation": masks}
        with quorate.distributed(model, optimizer, "local_sgd", federation=federation, **settings):
            for _ in range(12):
                model.weight.grad = model.weight.detach() - machine.number - 1
                optimizer.step()
        return model.weight.item()

    for party, rows in enumerate(SIZES):
        world.start(pull, party, rows=rows)
    assert world.run() == pytest.approx([1 + (SIZES[1] + 2 * SIZES[2]) / sum(SIZES)] * 3, rel=0.01)


@pytest.mark.promise
def test_by_default_the_server_gets_no_size_and_no_metric(world):
    world.heard = deque()
    start(world, secure_aggregation=None, epochs=2, after_epoch=validate, before_step=lambda _: quorate.log(own=1.0))
    world.run()
    headers = [packet.header for _, packet in world.heard]
    assert all(packet.tensors.keys() <= {"masked"} for _, packet in world.heard if isinstance(packet.header, Term))
    updates = [each for each in headers if isinstance(each, Update) and each.schedule]
    assert not any(each.samples or each.schedule.numbers for each in updates)
    assert not any(each.first_batch or each.scale or each.cursor for each in updates)
    assert {len(each.report.values) for each in updates if each.report} == {0}
    assert len({(each.step, each.schedule.rates) for each in updates}) == len({each.step for each in updates})


def test_a_third_party_does_not_join_without_masks_unless_it_says_so(world):
    for party, rows in enumerate(SIZES):
        world.start(train, party, at=0.5 * (party == 2), rows=rows, workers=2, secure_aggregation=None)
    with pytest.raises(RunError, match=r"(?s)3 parties are connected, but the run has no masks.*workers=3"):
        world.run()


@pytest.mark.promise
@MASKS
def test_a_validation_is_weighted_by_rows_and_its_model_is_the_one_that_the_server_keeps(world, masks):
    start(world, secure_aggregation=masks, epochs=3, after_epoch=validate)
    runs = world.run()
    x, y = (torch.cat([getattr(each, name) for each in runs]) for name in "xy")
    assert len(world.validations) == 3
    for epoch, (validation, (record, model)) in enumerate(world.validations):
        expected = float((x @ model[PARAMETERS] - y[:, 0]).square().mean())
        assert (validation.rows, validation.version) == (sum(SIZES), record.version)
        assert all(each.results[epoch][0] == pytest.approx(expected, rel=1e-5) for each in runs)
        assert all(each.results[epoch][1][0].equal(model[PARAMETERS]) for each in runs)


@pytest.mark.slow
@pytest.mark.parametrize("steps", [None, 168])
def test_one_party_that_stops_after_a_validation_ends_the_run(world, steps):
    stop = lambda run: validate(run) or len(run.results) == 2  # noqa: E731
    for party, rows in enumerate(SIZES):
        world.start(train, party, rows=rows, workers=3, steps=steps, after_epoch=validate if party else stop)
    runs = world.run()
    assert world.stored[0].is_over
    assert "the run ends, since the loop of `w0` has ended" in world.lines
    assert world.stored[0].scripts.clock < 3 * sum(SIZES) // BATCH
    assert all(each.weight.equal(runs[0].weight) for each in runs)


@pytest.mark.slow
def test_parties_with_equal_data_go_on_with_local_steps(world):
    sizes = (640,) * 4
    start(world, sizes, spread=0.0, epochs=2, after_epoch=validate)
    runs = world.run()
    assert not world.rounds[-1].pace.shares_gradients
    assert max(each.step for each in world.rounds if each.pace.shares_gradients) < 40
    assert solve(sizes, spread=0.0)(runs[0].weight) < 1.05
    assert [each.parties for each, _ in world.validations] == [4, 4]
    assert runs[0].results[0][1][0].equal(world.validations[0][1][1][PARAMETERS])


@pytest.mark.slow
def test_parties_of_equal_sizes_with_different_data_keep_sharing(world):
    start(world, (160,) * 3)
    runs = world.run()
    assert all(each.pace.shares_gradients for each in world.rounds)
    assert solve((160,) * 3)(runs[0].weight) < 1.02
    assert runs[0].schedule.last_epoch == runs[0].total


@pytest.mark.integration
def test_a_short_loop_without_split_work_does_not_end_the_others(world):
    start(world, split=False)
    runs = world.run()
    assert world.stored[0].step == runs[0].total
    assert all(each.weight.equal(runs[0].weight) for each in runs)


@pytest.mark.integration
def test_a_masked_run_that_finished_parties_leave_without_a_quorum_ends_with_its_model(world):
    machines = start(world, split=False, secure_aggregation=True)
    *_, shortest = world.run(raises=False)
    assert world.stored[0].step == shortest.total
    assert shortest.weight[0].equal(world.stored[1]["model"][PARAMETERS])
    assert all("long before the training was done" in str(each.error) for each in machines[:2])
    assert any("the loops of 1 of its 3 workers have ended" in each for each in machines[0].lines)


@pytest.mark.slow
def test_a_run_names_the_party_that_it_waits_for_and_ends_after_the_timeout(world):
    machines = start(world, secure_aggregation=True, timeout=100)
    world.at(5.0, machines[1].kill)
    runs = world.run()
    assert any("`w1` is not connected" in each for each in machines[0].lines)
    assert 105 < world.rounds[-1].time < 110
    assert runs[0].weight.equal(runs[1].weight)


@pytest.mark.slow
def test_the_others_say_that_they_wait_for_a_party_that_hangs(world):
    machines = [world.start(train, party, rows=rows, workers=3) for party, rows in enumerate(SIZES[:2])]
    hang = lambda run: run.made == 20 and world.current.sleep(60)  # noqa: E731
    world.start(train, 2, rows=SIZES[2], workers=3, before_step=hang)
    runs = world.run()
    assert any("`w2` sends nothing" in each for each in machines[0].lines)
    assert solve(SIZES)(runs[0].weight) < 1.02


@pytest.mark.promise
@MASKS
def test_a_restarted_party_catches_up_and_gets_the_pooled_model(world, masks):
    machines = start(world, secure_aggregation=masks)
    world.at(4.0, machines[0].kill)
    world.start(train, 0, at=9.0, rows=SIZES[0], workers=3, secure_aggregation=masks)
    runs = world.run()
    assert runs[-1].made < runs[0].made - 15
    assert runs[-1].indices == runs[0].indices
    assert solve(SIZES)(runs[-1].weight) < 1.03


@pytest.mark.slow
@MASKS
@pytest.mark.parametrize("returns", [9.0, 41.1, 43.6])
def test_a_restarted_party_gets_the_same_results_of_all_validations_as_the_others(world, masks, returns):
    sizes = (160, 96, 32, 64)
    settings = {"secure_aggregation": masks, "epochs": 14, "after_epoch": validate}
    machines = start(world, sizes, **settings)
    world.at(4.0, machines[0].kill)
    world.start(train, 0, at=returns, rows=sizes[0], workers=4, **settings)
    first, *_, restarted = world.run()
    expected = pytest.approx([each for each, _ in first.results], rel=1e-12, nan_ok=True)  # NaN: a party was missing
    assert [each for each, _ in restarted.results] == expected
    assert len(world.validations) == 14
    assert world.validations[-1][0].parties == 4


@pytest.mark.slow
def test_a_party_that_has_not_got_the_others_results_does_not_end_the_run(world):
    machines = start(world, after_epoch=validate, epochs=12)
    world.list_validations = list
    world.at(6.0, machines[0].kill)
    stop = lambda run: validate(run) or len(run.results) == 8  # noqa: E731
    world.start(train, 0, at=7.0, rows=SIZES[0], workers=3, epochs=12, after_epoch=stop)
    assert len(world.run()[0].results) == 12


@pytest.mark.slow
def test_the_parties_learn_that_steps_and_validations_lack_one_of_them(world):
    machines = start(world, after_epoch=validate)
    world.at(3.0, machines[0].kill)
    with pytest.warns(QuorateWarning) as caught:
        world.run()
    texts = [str(each.message) for each in caught]
    assert any("held-out rows of only 2 of the 3 parties" in each for each in texts)
    assert any("gradients of only 2 of the 3 parties" in each for each in texts)


@pytest.mark.slow
@pytest.mark.parametrize("keeps_folder", [True, False])
def test_a_new_server_and_a_later_newcomer_learn_the_sizes_from_the_parties(world, keeps_folder):
    machines = start(world, secure_aggregation=True)
    world.at(2.0, lambda: world.crash(1.0, keeps_folder))
    later = 6.0 if keeps_folder else 16.0  # a server without a model first waits for workers that have one
    world.at(later, machines[2].kill)
    newcomer = world.start(train, 2, at=later + 1, rows=SIZES[2], workers=3, secure_aggregation=True)
    runs = world.run()
    assert any(f"counts {sum(SIZES)} rows of 3 parties" in each for each in newcomer.lines)
    assert solve(SIZES)(runs[0].weight) < 1.03


@pytest.mark.slow
@MASKS
@pytest.mark.parametrize("value", [float("nan"), 1e6])
def test_a_party_whose_weights_break_does_not_harm_the_others(world, masks, value):
    sizes = (160, 96, 32, 64)
    spoil = lambda run: run.made == 20 and run.model.weight.data.fill_(value)  # noqa: E731
    settings = {"workers": 4, "secure_aggregation": masks, "outlier_ratio": 10}
    for party, rows in enumerate(sizes):
        world.start(train, party, rows=rows, before_step=None if party else spoil, **settings)
    assert solve(sizes)(world.run()[0].weight) < 1.05
    assert world.list_faults() == [0]


@pytest.mark.integration
def test_steps_that_follow_from_equally_long_loaders_are_refused(world):
    start(world, (64,) * 3, steps=24)
    with pytest.raises(QuorateError, match="an epoch over all parties' data has 12 batches"):
        world.run()


@pytest.mark.integration
def test_steps_that_follow_from_unequal_loaders_are_refused(world):
    for party, rows in enumerate(SIZES):
        world.start(train, party, rows=rows, workers=3, steps=6 * rows // BATCH)
    with pytest.raises(RunError, match="leave it out if a loader gives it"):
        world.run()


@pytest.mark.parametrize(
    ("settings", "text"),
    [({"samples": 0}, "training rows"), ({"samples": 1.5}, "training rows"), ({"aggregator": "median"}, "robust")],
)
def test_wrong_settings_are_refused(settings, text):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.Adam(model.parameters())
    with pytest.raises(RecipeError, match=text):
        quorate.start(model, optimizer, "auto", federation="none.json", **{"samples": 5, **settings})
