"""Scripts' habits and mistakes with both transports. They differ only as `docs/details/loop-rules.md` says."""

from __future__ import annotations

import copy
import warnings
from contextlib import nullcontext, suppress
from functools import partial
from typing import NamedTuple

import numpy as np
import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import QuorateError, QuorateWarning
from quorate.loops.group.equal_optimizers import equalize_optimizer
from tests.integrations.launch import ROOT, run_cases
from tests.loops import habits, optimizers
from tests.loops.transports import gather, join, on_slow_link, run_in_federation, run_in_group
from tests.programs.fine_tuning import fine_tune

LOCAL = {"program": "local_sgd", "period": 4, "overlap": 0, "codec": "identity"}
DILOCO = LOCAL | {"program": "diloco"}
AHEAD = {"program": "streaming_sgd", "fragments": 1, "overlap": 1, "lookahead": 1, "codec": "identity"}
STEPS = 8


class Outcome(NamedTuple):
    result: object
    warnings: set
    error: str


def observe(run, script):
    result, error = None, ""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")
        warnings.simplefilter("always", QuorateWarning)
        warnings.filterwarnings("ignore", ".*the same (first )?batch")  # as all these scripts have, on purpose
        try:
            result = run(script)[0]
        except QuorateError as raised:
            error = str(raised)
    return Outcome(result, {str(each.message) for each in caught}, error)


def observe_both(scripts):
    """Return the outcomes of each script in a process group and in a federation; the ranks share the latter."""
    rank = join()
    in_group = gather({name: observe(run_in_group, each) for name, each in scripts.items()})[0]
    first, second = gather({name: observe(run_in_federation, scripts[name]) for name in list(scripts)[rank::2]})
    return {name: (in_group[name], (first | second)[name]) for name in scripts}


def require_same(name, in_group, in_federation):
    assert in_group[1:] == in_federation[1:], (name, in_group[1:], in_federation[1:])
    torch.testing.assert_close(in_group.result, in_federation.result, rtol=0, atol=1e-12, msg=lambda text: name + text)


@pytest.mark.integration
def case_habits_have_the_same_results_and_warnings(folder):
    def run(habit, rank, distribute, pause):
        settings = LOCAL | {"period": 20, "accept": ["own model"]}  # which the habits validate after each epoch
        return habit(habits.Host(partial(distribute, steps=habits.STEPS, **settings), pause))

    for name, outcomes in observe_both({each.__name__: partial(run, each) for each in habits.ALL}).items():
        assert not outcomes[0].error
        require_same(name, *outcomes)


def make_script(settings=LOCAL, make=None, after_step=None, prepare=None, step=None):
    """Return a short script that does something unusual; its result is the model, the rate and the steps."""

    def script(rank=0, distribute=lambda *_, **__: nullcontext(), pause=lambda: None):
        model, _ = habits.create()
        given = (make or (lambda model: torch.optim.SGD(model.parameters(), 0.05)))(model)
        every = given if isinstance(given, list) else [given]
        with distribute(model, given, **{"steps": STEPS} | settings) as loop:
            if prepare:
                prepare(given)
            for number in range(STEPS):
                pause()
                model.zero_grad()
                if step:
                    step(given, lambda number=number: habits.compute_loss(model, habits.TRAIN[number]).backward())
                else:
                    habits.Host().train(model, habits.TRAIN[number], *every)
                if after_step and number in (0, 5):
                    with torch.no_grad():
                        after_step(model, given, loop)
        return model.state_dict(), every[0].param_groups[0]["lr"], getattr(loop, "steps", STEPS)

    return script


def with_optimizer(kind, settings=LOCAL, **others):
    return make_script(settings, lambda model: kind(model.parameters(), 0.05), **others)


def step_within_average(model, optimizer, loop):
    with loop.averaged():
        optimizer.step()


def load(model, *_):
    model.load_state_dict({name: torch.full_like(each, 0.25) for name, each in model.state_dict().items()})


def load_within_average(model, _, loop):
    with loop.averaged():
        load(model)
    assert (model[0].weight == 0.25).all()


def swap_within_average(model, _, loop):
    with loop.averaged():
        own = copy.deepcopy(model.state_dict())
        load(model)
        model.load_state_dict(own)


class Unreadable(torch.optim.SGD):
    def step(self):
        assert not any((each.grad.abs() > 3.9).all() for each in self.param_groups[0]["params"]), "made-up gradients"
        super().step()


def release_gradients(optimizer):
    for each in optimizer.param_groups[0]["params"]:
        each.register_post_accumulate_grad_hook(lambda _: optimizer.step())


def leave_out_an_optimizer(model):
    given, other = (torch.optim.SGD([each], 0.05) for each in model[0].parameters())
    given.register_step_post_hook(lambda *_: other.step())
    return given


MISTAKES = {
    "steps for each parameter": make_script(LOCAL | {"steps": None}, prepare=release_gradients),
    "no parameter of the model": make_script(make=lambda _: habits.create()[1]),
    "LBFGS computes": with_optimizer(torch.optim.LBFGS),
    "no optimizer of the loop has": make_script(make=leave_out_an_optimizer),
    "and extrapolate": make_script(DILOCO, after_step=lambda model, *_: model[0].bias.data.zero_()),
    "would be undone": make_script(after_step=step_within_average),
    "saves this worker's own": make_script(after_step=lambda model, *_: model.state_dict()),
    "validates this worker's own": make_script(after_step=lambda model, *_: model.eval()),
    "a trial of the optimizer `Unreadable` has failed": with_optimizer(Unreadable),
}
"""By a part of their warning or error."""


def case_mistakes_get_the_same_warning_or_error(folder):
    for text, (in_group, in_federation) in observe_both(MISTAKES).items():
        (said,) = filter(None, [*in_group.warnings, in_group.error])
        assert text in said
        require_same(text, in_group, in_federation)


def scale_rate(optimizer, *_):
    optimizer.param_groups[0]["lr"] = np.float64(0.9) * optimizer.param_groups[0]["lr"]


class HalvesRateOnce(optimizers.OwnAdamW):
    """It does so later than a trial could see."""

    def choose_rate(self, group):
        group["calls"] = group.get("calls", 0) + 1
        if group["calls"] == 6:
            group["lr"] /= 2
        return group["lr"]


class SetsRate(optimizers.OwnAdamW):
    def choose_rate(self, group):
        group["calls"] = group.get("calls", 0) + 1
        group["lr"] = 0.05 / group["calls"]
        return group["lr"]


def fail_and_repeat(optimizer, closure):
    closure()
    with optimizer.register_step_pre_hook(lambda *_: 1 / 0), suppress(ZeroDivisionError):
        optimizer.step()
    optimizer.step()


OWN_SETTINGS = {
    "pre-hook": make_script(AHEAD, prepare=lambda each: each.register_step_pre_hook(scale_rate)),
    "post-hook": make_script(AHEAD, prepare=lambda each: each.register_step_post_hook(scale_rate)),
    "closure": make_script(AHEAD, step=lambda each, closure: each.step(lambda: (scale_rate(each), closure()))),
    "failed step": make_script(AHEAD, step=fail_and_repeat),
    "late write": with_optimizer(HalvesRateOnce, AHEAD),
    "own schedule": with_optimizer(SetsRate, AHEAD),
    "no rate": with_optimizer(optimizers.WithoutRate, AHEAD),
    "subclass": with_optimizer(optimizers.ClippedAdamW, AHEAD),
    "swap": make_script(after_step=lambda model, _, loop: loop and swap_within_average(model, _, loop)),
}


def case_rates_and_steps_are_those_of_plain_pytorch(folder):
    for name, (in_group, in_federation) in observe_both(OWN_SETTINGS).items():
        assert in_group[1:] == (set(), ""), (name, in_group[1:])
        assert in_group.result[1:] == OWN_SETTINGS[name]()[1:], name
        require_same(name, in_group, in_federation)


def freeze_a_bias(model):
    model[0].bias.requires_grad_(False)
    return torch.optim.SGD(model.parameters(), 0.05)


class TwoGradients(torch.optim.SGD):
    def step(self, closure=lambda: None):
        closure()
        weight = self.param_groups[0]["params"][0].data
        weight.mul_(2)
        closure()
        weight.div_(2)
        super().step()


class RepeatsClosure(torch.optim.SGD):
    def step(self, closure=lambda: None):
        closure()
        super().step(closure)


DIFFERENCES = {
    "loads other weights": (make_script(after_step=load_within_average), "", "weights were loaded"),
    "unfreezes": (
        make_script(make=freeze_a_bias, after_step=lambda model, *_: model.requires_grad_()),
        "",
        "has become trainable",
    ),
    "calls `loop.synchronize()`": (make_script(after_step=lambda *given: given[2].synchronize()), "", "don't wait"),
    "two optimizers": (
        make_script(make=lambda model: [torch.optim.SGD(model.parameters(), 0.02) for _ in range(2)]),
        "several optimizers have",
        "",
    ),
    "closure twice": (
        with_optimizer(TwoGradients, step=lambda each, closure: each.step(closure)),
        "several gradients",
        "",
    ),
    "writes to weights": (
        make_script(LOCAL | {"steps": None, "codec": "int8"}, after_step=lambda model, *_: model[0].bias.zero_()),
        "",
        "only roughly",
    ),
}
"""By words of the manual's row: the script, and what a process group and a federation say."""


def case_a_closure_that_is_called_twice_at_the_same_weights_gives_the_steps_of_plain_pytorch(folder):
    script = with_optimizer(RepeatsClosure, step=lambda each, closure: each.step(lambda: (each.zero_grad(), closure())))
    for outcome in observe_both({"twice": script})["twice"]:
        assert outcome[1:] == (set(), "")
        torch.testing.assert_close(outcome.result, script(), rtol=0, atol=1e-12)


def case_the_transports_differ_as_the_manual_says(folder):
    section = (
        (ROOT / "docs/details/loop-rules.md").read_text().split("## Process group or federation")[1].split("##")[0]
    )
    rows = [line for line in section.splitlines() if line.startswith("|")][2:]
    assert all(words in row for words, row in zip(DIFFERENCES, rows, strict=True))
    for name, outcomes in observe_both({name: each[0] for name, each in DIFFERENCES.items()}).items():
        for expected, outcome in zip(DIFFERENCES[name][1:], outcomes, strict=True):
            said = "".join([*outcome.warnings, outcome.error])
            assert expected in said if expected else not said, (name, said)


def train_heads(kind, settings, steps):
    """Return each rank's weights before the last average; each has its own seed, and only rank 1 uses a head."""
    rank = join()
    torch.manual_seed(rank)
    model = nn.ModuleList([nn.Linear(8, 8), nn.Linear(8, 2)])
    optimizer = kind(model.parameters(), 0.01)
    optimizer.param_groups[0]["owner"] = rank
    with quorate.distributed(model, optimizer, **settings, timeout=20):
        for _ in range(steps):
            optimizer.zero_grad()
            hidden = model[0](torch.randn(4, 8))
            (model[1](hidden) if rank else hidden).square().mean().backward()
            optimizer.step()
        own = nn.utils.parameters_to_vector(model.parameters()).detach()
    assert optimizer.param_groups[0]["owner"] == rank
    return gather(own)


def case_a_stream_has_the_same_result_if_its_own_connections_are_refused(folder):
    def refuse(_):
        raise ConnectionRefusedError("refused by a firewall")

    expected = train_heads(torch.optim.AdamW, AHEAD, 6)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("quorate.engines.processes.socket_mesh._begin_connection", refuse)
        with nullcontext() if join() else pytest.warns(QuorateWarning, match="refused by a firewall"):
            found = train_heads(torch.optim.AdamW, AHEAD, 6)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def case_optimizers_are_equal_when_auto_returns_to_gradients(folder):
    for kind in (torch.optim.AdamW, optimizers.QuantisedMomentum, optimizers.StepSizeInGroup):
        with on_slow_link(finds_drift=True) as output:
            assert torch.equal(*train_heads(kind, {"program": "auto"}, 44)), kind
        assert "streaming_sgd" in gather(output.getvalue())[0]


def case_equal_gradients_make_equal_steps(folder):
    for kind in (optimizers.EarlyMasterWeights, optimizers.StochasticRounding):
        assert torch.equal(*train_heads(kind, {}, 5)), kind
    with on_slow_link() as output:
        assert torch.equal(*train_heads(optimizers.EarlyMasterWeights, {"program": "auto"}, 5))
    assert "copy of the weights" in gather(output.getvalue())[0]


def case_each_update_draws_other_numbers_and_all_workers_the_same(folder):
    class Drawing(torch.optim.SGD):
        def step(self):
            drawn.append(float(torch.rand(())))

    drawn = []
    model, _ = habits.create()
    optimizer = Drawing(model.parameters())
    torch.manual_seed(join())
    with quorate.distributed(model, optimizer):
        for _ in range(4):
            habits.Host().train(model, habits.TRAIN[join()], optimizer)
    assert gather(drawn) == [drawn, drawn]
    assert len(set(drawn)) == 4


def case_replicas_that_drift_apart_are_made_equal(folder):
    class DrawsLater(optimizers.OwnAdamW):
        def move(self, parameter, state, change):
            parameter.add_(change * (torch.rand_like(change) if state["step"] % 4 == 0 else 1))

    assert torch.equal(*train_heads(DrawsLater, {}, 13))


def case_moments_are_averaged_unless_their_step_sizes_differ(folder):
    rank = join()
    model, optimizer = habits.create()
    with quorate.distributed(model, optimizer) as loop:
        for step_size, expected in ((1.0, 1.5), (1.0 + rank, 1.0)):
            optimizer.param_groups[0]["d"] = step_size
            state = optimizer.state[model[0].bias] = {"mean": torch.tensor(1.0 + rank)}
            equalize_optimizer([optimizer], loop._model.replicas, ["d"])
            assert (optimizer.param_groups[0]["d"], state["mean"]) == (1.0, expected)


def case_wrappers_are_tried_and_end_with_one_model(folder):
    def script(kind, rank, distribute, pause):
        model, _ = habits.create()
        optimizer = kind(model.parameters(), 0.05)
        with distribute(model, optimizer, steps=8, **LOCAL | {"period": 3}):
            for _ in range(8):
                habits.Host(pause=pause).train(model, habits.TRAIN[rank], optimizer)
        return model.state_dict()

    torch.testing.assert_close(*run_in_federation(partial(script, optimizers.Lookahead)), rtol=0, atol=0)
    with pytest.warns(QuorateWarning, match="`Anchored` computes the weights.*average their gradients"):
        first, second = run_in_federation(partial(script, partial(optimizers.Anchored, period=1)))
    torch.testing.assert_close(first, second, rtol=0, atol=0)


def case_two_workers_with_kahan_summation_are_no_worse_than_one_machine(folder):
    error = fine_tune(join(), "kahan", program="streaming_sgd", fragments=2, codec="int2")
    assert error < fine_tune(0, "kahan")


def case_gossip_refuses_master_weights(folder):
    with pytest.raises(QuorateError, match="would undo"):
        train_heads(optimizers.MasterWeights, {"program": "gossip"}, 3)


def case_rows_that_a_script_restores_keep_their_bits(folder):
    rank = join()
    torch.manual_seed(0)
    model = nn.Embedding(8, 8)
    original = model.weight.detach().clone()
    optimizer = torch.optim.AdamW(model.parameters(), 0.05, weight_decay=0.5)
    with quorate.distributed(model, optimizer, "streaming_sgd", fragments=2, codec="int2"):
        for _ in range(6):
            optimizer.zero_grad()
            model(torch.tensor([0, 1 + rank])).square().sum().backward()
            optimizer.step()
            model.weight.data[1:] = original[1:]
    assert torch.equal(model.weight[1:], original[1:])
    assert model.weight[0].norm() < 0.9 * original[0].norm()


def case_the_average_after_join_is_no_write_of_the_script(folder):
    rank = join()
    model, optimizer = habits.create()
    wrapper = nn.parallel.DistributedDataParallel(model)
    with (
        quorate.distributed(wrapper, optimizer, **AHEAD),
        warnings.catch_warnings(action="error", category=QuorateWarning),
    ):
        for _ in range(2):
            with wrapper.join():
                for batch in habits.TRAIN[rank:3]:
                    habits.Host().train(wrapper, batch, optimizer)


if __name__ == "__main__":
    run_cases(globals())
