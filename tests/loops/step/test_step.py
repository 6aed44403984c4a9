from __future__ import annotations

import pytest
import torch

from quorate.core.errors import QuorateError
from quorate.core.shared_models import is_shared
from quorate.loops.loop import Loop
from quorate.loops.step.boost import RateFactors
from quorate.loops.step.step import Step
from quorate.training.optimizer_trial import Behaviour
from tests.loops.script.stand_ins import RecordingTransport, make_script

STEP = ["before 0", "after 0", "before 1", "after 1", "end"]


class BareLoop(Loop):
    """Adds nothing to the base class. Its transport says that the run has done 100 steps."""

    is_over = is_sharded = False
    shares = set_batch_sizes = exchange = begin_batch = averaged = checkpoint = None
    _save_on_any = synchronize = average_copy = state_dict = load_state_dict = None

    def __init__(self, *behaviours, scalers=(), **settings):
        self.script = make_script(*behaviours)
        self.model = self.script.model
        self.first, self.second = self.script.optimizers
        self.transport = RecordingTransport(self.script, **settings)
        self._open(Step(self.script, self.transport, scalers))

    @property
    def steps(self):
        return self._read_clock(100)

    def step_both(self):
        self.first.step()
        self.second.step()

    def read_weights(self):
        return [each.item() for each in self.model]


def test_a_step_ends_after_the_last_optimizer_and_the_hooks_end_with_the_loop():
    with BareLoop() as loop:
        assert is_shared(loop.model)
        loop.step_both()
        loop.step_both()
    loop.step_both()
    assert loop.transport.events == [*STEP, *STEP, "finish", "close"]
    assert loop.script.clock.time == 2
    assert not is_shared(loop.model)


def test_a_step_without_an_expected_optimizer_ends_before_the_next_one():
    with BareLoop() as loop:
        loop.first.step()
        loop.first.step()
        assert loop.transport.events == ["before 0", "after 0", "late end", "before 0", "after 0", "end"]
    assert loop.script.clock.time == 2


def test_an_open_step_ends_before_the_final_model():
    with BareLoop() as loop:
        loop.first.step()
    assert loop.transport.events == ["before 0", "after 0", "late end", "finish", "close"]


def test_skipped_updates_complete_a_step_and_accept_writes():
    with BareLoop(extrapolates=True) as loop:
        loop.step_both()
        for number in range(2):
            assert loop.transport.events == STEP
            loop.model[number].data.zero_()
            loop._step.skip_update(number)
        assert loop.transport.events == [*STEP, "end"]
    assert loop.script.clock.time == 2


def test_steps_that_a_scaler_skips_reach_the_transport():
    class OverflowingScaler:
        def step(self, optimizer):
            pass

    scaler = OverflowingScaler()
    with BareLoop(scalers=[scaler]) as loop:
        scaler.step(loop.first)
        scaler.step(loop.second)
        assert loop.transport.events == STEP
    assert loop.read_weights() == [1, 1]


@pytest.mark.parametrize(("is_running", "gain"), [(False, 1), (True, 4)])
def test_the_update_has_the_transports_factors_and_decays_by_the_clock(is_running, gain):
    with BareLoop(Behaviour(), Behaviour(decoupled_decay=(True,)), factors=RateFactors(3, 2, gain=4)) as loop:
        loop.script.clock.is_running = is_running
        loop.second.param_groups[0]["weight_decay"] = 0.5
        loop.step_both()
    # The gradient's part of the step is 3 * 2 * (1/8 * 2); that of the decay is 2 * (1/8 * 0.5) for each counted step.
    assert loop.read_weights() == pytest.approx([-0.5, -0.5 - gain / 8])
    assert loop.gain == gain


def test_the_optimizer_with_the_lowest_gain_sets_that_of_the_step():
    with BareLoop(factors=RateFactors(gain=2)) as loop:
        loop.script.clock.is_running = True
        loop.first.step()
        loop.transport.factors = RateFactors(gain=5)
        loop.second.step()
    assert loop.gain == 2


def test_optimizers_are_not_tried_without_local_steps():
    script = make_script()
    del script.behaviours
    loop = BareLoop.__new__(BareLoop)
    loop._open(Step(script, RecordingTransport(script, steps_locally=False)))
    with loop:
        assert "behaviours" not in vars(script)


def test_a_hook_that_halves_the_rate_halves_the_scripts_own():
    with BareLoop(factors=RateFactors(3)) as loop:
        group = loop.second.param_groups[0]
        loop.second.register_step_pre_hook(lambda *_: group.update(lr=group["lr"] / 2))
        loop.step_both()
    assert group["lr"] == 1 / 16
    assert loop.read_weights() == [1 - 3 / 4, 1 - 3 / 8]


@pytest.mark.parametrize(("reads_gradients", "events"), [(True, []), (False, ["before 0"])])
def test_a_closure_sees_the_scripts_rate_and_precedes_a_transport_that_needs_gradients(reads_gradients, events):
    seen = []

    def closure():
        seen.append((list(loop.transport.events), loop.first.param_groups[0]["lr"], torch.is_grad_enabled()))
        return 5.0

    with BareLoop(reads_gradients=reads_gradients, factors=RateFactors(3)) as loop, torch.no_grad():
        assert loop.first.step(closure) == 5
        loop.second.step()
    assert seen == [(events, 0.125, True)]
    assert loop.read_weights() == [0.25, 0.25]


def test_a_closure_may_be_called_again_at_the_same_weights():
    losses = []
    with BareLoop(reads_gradients=True) as loop:
        loop.first.register_step_pre_hook(lambda _, args, kwargs: losses.append(kwargs["closure"]()))
        for loss in (5.0, 6.0):
            assert loop.first.step(closure=lambda loss=loss: loss) == loss
    assert losses == [5, 6]
    assert loop.read_weights() == [1 - 2 * 2 / 8, 1]


@pytest.mark.parametrize("change", [lambda weight: weight.data.neg_(), lambda weight: weight.grad.zero_()])
def test_a_closure_that_would_compute_other_gradients_is_refused(change):
    def call_and_change(optimizer, args, kwargs):
        kwargs["closure"]()
        change(loop.model[0])

    with BareLoop(reads_gradients=True) as loop:
        loop.first.register_step_pre_hook(call_and_change)
        with pytest.raises(QuorateError, match="several gradients"):
            loop.first.step(closure=lambda: None)


def release_gradients(optimizer):
    """Return two weights whose gradients each cause a step."""
    weights = [torch.ones(1, requires_grad=True) for _ in range(2)]
    for each in weights:
        each.register_post_accumulate_grad_hook(lambda _: optimizer.step())
    return weights


def test_a_backward_pass_may_hold_one_step_but_not_two():
    with BareLoop() as loop:
        weights = release_gradients(loop.first)
        for each in weights:
            each.sum().backward()
        assert loop.read_weights() == [1 - 2 * 2 / 8, 1]
        with pytest.raises(QuorateError, match="steps for each parameter"):
            sum(weights).backward()


@pytest.mark.parametrize("number", [0, 1])
def test_a_write_to_the_weights_of_any_optimizer_is_refused_unless_it_recurs(number):
    def train():
        with BareLoop(factors=RateFactors(2, 4)) as loop:
            loop.step_both()
            loop.model[number].data.zero_()
            for _ in range(9):
                loop.step_both()

    with pytest.raises(QuorateError, match=f"`{number}` was changed once .* step 1"):
        train()


@pytest.mark.parametrize(("steps_locally", "is_over"), [(False, False), (True, True)])
def test_writes_are_accepted_if_no_merge_follows(steps_locally, is_over):
    with BareLoop(steps_locally=steps_locally, extrapolates=True) as loop:
        loop.transport.is_over = is_over
        loop.step_both()
        loop.model[0].data.zero_()
        loop.step_both()
    assert not loop.script.writes[0].written


def test_a_merge_is_not_taken_for_a_write_of_the_script():
    with BareLoop(extrapolates=True) as loop:
        loop.transport.end_step = lambda is_late: loop.model[0].detach().add_(1)
        for _ in range(3):  # the first step ends late
            loop.first.step()
    assert not loop.script.writes[0].written


def add_weight(loop):
    """Return a further weight of the model, with a gradient, and an optimizer that the loop does not have."""
    loop.model.append(torch.ones(1))
    loop.model[2].backward()
    return loop.model[2], torch.optim.SGD([loop.model[2]], lr=1.0)


def test_an_unused_gradient_is_accepted_even_if_its_weight_is_loaded():
    with BareLoop() as loop:
        weight, _ = add_weight(loop)
        for step in range(10):
            loop.step_both()
            if step == 3:
                weight.data.fill_(5)
    assert not loop.transport.warnings


@pytest.mark.parametrize("period", [1, 5])
def test_a_weight_that_another_optimizer_trains_is_refused(period):
    with BareLoop() as loop:
        _, other = add_weight(loop)
        with pytest.raises(QuorateError, match=r"trains `2`.*\nhint: pass a list of all optimizers"):  # noqa: PT012
            for step in range(15):
                loop.step_both()
                if step % period == 0:
                    other.step()


def test_another_loop_may_train_a_part_of_the_model():
    with BareLoop() as loop, BareLoop() as other:
        loop.model.append(other.model[0])
        for _ in range(10):
            loop.step_both()
            other.step_both()
    assert loop.model[2].item() == 1 - 10 * 2 / 8
    assert not loop.transport.warnings


def test_the_common_model_is_shown_within_the_context_and_cannot_be_trained():
    with BareLoop() as loop:
        with loop.common():
            assert loop.read_weights() == [7, 7]
            with pytest.raises(QuorateError, match="would be undone"):
                loop.first.step()
        assert loop.read_weights() == [1, 1]


def test_the_common_model_does_not_replace_a_shown_or_final_one():
    with BareLoop() as loop:
        with loop.script.shown.show_values([]), loop.common():
            assert loop.read_weights() == [1, 1]
        loop.is_over = True
        with loop.common():
            assert loop.read_weights() == [1, 1]
        loop.is_over = False
    with loop.common():
        assert loop.read_weights() == [1, 1]


@pytest.mark.parametrize("differs", [False, True])
def test_a_last_save_of_the_common_model_is_reported_if_that_lacks_steps(differs):
    with BareLoop(differs=differs) as loop, loop.common():
        loop.model.state_dict()
    loop.script.uses.finish(all_save=False, steps=5)
    assert len(loop.transport.warnings) == differs


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_an_error_disconnects_without_a_final_model(error, capsys):
    with pytest.raises(error), BareLoop() as loop:
        raise error
    assert loop.transport.events == ["close"]
    assert ("interrupted" in "".join(capsys.readouterr())) == (error is KeyboardInterrupt)


def test_the_reported_time_excludes_the_last_average():
    reports = []
    with BareLoop() as loop:
        loop._step.on_finish = lambda *report: reports.append(report)
    assert reports == [(4.0,)]


@pytest.mark.parametrize(("is_used", "skipped", "steps"), [(False, 0, 100), (True, 0, 1), (False, 1, 2)])
def test_the_steps_are_the_clocks_once_it_is_used_or_has_skipped(is_used, skipped, steps):
    with BareLoop() as loop:
        loop.step_both()
    clock = loop.script.clock
    clock.is_used = is_used
    clock.skip(skipped, 0)
    assert not clock.was_read
    assert loop.steps == steps
    assert clock.was_read
