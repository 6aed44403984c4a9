from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.exchange.aggregators import configured_f
from quorate.loops.federation.member.model_parts import ModelParts
from quorate.loops.federation.naming import Naming
from quorate.loops.federation.setup import Settings
from quorate.programs.rounds.method import count_needed_updates
from tests.loops.federation.machines import create
from tests.loops.federation.server.stand_ins import AUDITED, MASKED, change, make_setup


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"perod": 3}, "period"),
        ({"period": 0}, "`period` is 0"),
        ({"steps": 2.5}, "`steps` is 2.5"),
        ({"overlap": 50}, "below `period`"),
        ({"codec": "power_sgd"}, "connections between all workers"),
        ({"codec": ["error_feedback", "own.py:Codec"]}, "runs no user's code"),
        ({"outer_optimizer": {"name": "os:system"}}, "runs no user's code"),
        ({"aggregator": max}, "is an object"),
        ({"aggregator": "fltrust"}, "trust"),
        ({"keep": 0.3}, 'only with merge="blend"'),
        ({"finish_rounds": False}, "always finishes its rounds"),
        ({"lookahead": 1}, '"diloco" has no setting `lookahead`'),
        ({"weighting": "equal", "aggregator": "median"}, "takes no weights"),
        ({"weighting": "steps"}, "`weighting` is 'steps'"),
        ({"name": "auto", "period": 8}, '"auto" has no setting `period`'),
        ({"name": "local_sgd", "outer_optimizer": "sgd"}, "no setting `outer_optimizer`"),
        ({"name": "streaming_sgd", "overlap": 5}, "from 1 to `fragments`, which is 4"),
        ({"name": "streaming_sgd", "lookahead": 6}, "which is 5; got 6"),
        ({"name": "streaming_sgd", "fragments": 5000}, "at most 1024"),
        ({"name": "auto", "codec": ["momentum", "int8"]}, "needs a state"),
        ({"name": "atuo"}, 'did you mean "auto"'),
        ({"name": "gossip"}, "can't run 'gossip'"),
        ({"name": "synchronous_sgd", "period": 4}, "no setting `period`"),
        ({"name": "synchronous_sgd", "aggregator": "median"}, "shared gradients don't have"),
    ],
)
def test_wrong_settings_are_refused(given, says):
    with pytest.raises(RecipeError, match=says):
        Settings.from_arguments({"name": "diloco", **given}, None, {})


@pytest.mark.parametrize(
    ("aggregator", "needed"), [("mean", 1), ("median", 3), ("multi_krum", 5), ({"name": "bulyan", "f": 2}, 11)]
)
def test_a_round_needs_as_many_workers_as_the_aggregators_theorem(aggregator, needed):
    assert count_needed_updates(Settings(aggregator=aggregator).build_aggregator(1)) == needed


@pytest.mark.parametrize(
    ("program", "given", "text"),
    [
        ("diloco", {}, "diloco, period 50, fragments 1, codec int8"),
        ("streaming_sgd", {"steps": 9}, "streaming_sgd, fragments 4, codec int2, steps 9"),
        ("auto", {"aggregator": "median"}, "auto, codec int4, aggregator median"),
    ],
)
def test_each_program_has_its_defaults(program, given, text):
    assert Settings.from_arguments(program, None, given).describe() == text


@pytest.mark.parametrize(
    ("settings", "layers", "optimizer", "says"),
    [
        (
            {},
            nn.Linear(2, 3),
            torch.optim.AdamW,
            "`weight` of shape [3, 2], where the run has `weight` of shape [2, 2]",
        ),
        ({}, nn.Linear(2, 2).double(), torch.optim.AdamW, "sent as float64"),
        ({"weighting": "equal"}, nn.Linear(2, 2), torch.optim.AdamW, "its `weighting` is 'equal'"),
        ({}, nn.Linear(2, 2), torch.optim.SGD, "another kind of optimizer"),
    ],
)
def test_a_worker_that_differs_is_told_how(settings, layers, optimizer, says):
    def describe(settings, model, kind):
        return ModelParts(model, [kind(model.parameters(), 0.1)], Settings.from_arguments("auto", None, settings)).setup

    ours = describe({}, nn.Linear(2, 2), torch.optim.AdamW)
    assert ours.describe_difference(describe({}, nn.Linear(2, 2), torch.optim.Adam)) is None
    assert says in ours.describe_difference(describe(settings, layers, optimizer))


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda model, _: model[0].weight.data.add_(1), "its frozen parameters"),
        (lambda model, _: model.register_buffer("table", torch.zeros(3, dtype=torch.int8)), "its buffers have 3 bytes"),
        (lambda model, _: setattr(model[1], "running_var", None), "`1.num_batches_tracked` of shape []"),
        (lambda _, optimizer: optimizer.param_groups[1].update(lr=1e-4), "have other ratios"),
    ],
)
def test_a_worker_that_differs_in_what_is_not_trained_is_told_how(change, says):
    def describe(change):
        model, _ = create()
        model[0].requires_grad_(False)
        optimizer = torch.optim.SGD([{"params": model[number].parameters()} for number in (1, 3)], 0.1)
        change(model, optimizer)
        return ModelParts(model, [optimizer], Settings.from_arguments("auto", None, {})).setup

    assert says in describe(lambda *_: None).describe_difference(describe(change))


def test_a_robust_aggregator_withstands_as_many_liars_as_the_round_allows():
    build = Settings(aggregator="median").build_aggregator
    assert [configured_f(build(count)) for count in (1, 3, 4, 5, 7)] == [1, 1, 1, 2, 3]
    assert configured_f(Settings(aggregator={"name": "median", "f": 1}).build_aggregator(7)) == 1


@pytest.mark.parametrize(
    ("program", "second", "expected"),
    [
        ("auto", torch.optim.AdamW, (True, 1.0)),
        ("auto", torch.optim.RMSprop, (True, 0.0)),
        ("auto", partial(torch.optim.Adam, betas=(0.5, 0.999)), (True, 0.0)),
        ("auto", partial(torch.optim.SGD, momentum=0.9), (False, 0.5)),
        ("auto", torch.optim.Rprop, (False, 0.0)),
        ("streaming_sgd", torch.optim.AdamW, (False, 0.0)),
    ],
)
def test_auto_raises_the_rate_and_looks_ahead_only_if_that_suits_all_optimizers(program, second, expected):
    model = nn.Linear(2, 2)
    optimizers = [torch.optim.Adam([model.weight]), second([model.bias], 0.1)]
    for each in (optimizers, optimizers[::-1]):
        method = ModelParts(model, each, Settings.from_arguments(program, None, {})).setup.make_method()
        assert (method.is_adaptive, method.lookahead) == expected
        assert method.adaptive_rate == (program == "auto" and second is not torch.optim.Rprop)


def test_a_model_of_mixed_dtypes_is_sent_in_the_widest_and_its_counts_are_rounded():
    model, optimizer = create(torch.float32)
    model[3].double()
    model.register_buffer("table", torch.arange(6).view(2, 3).t())
    model.register_buffer("scratch", torch.zeros(2), persistent=False)
    parts = ModelParts(model, [optimizer], Settings())
    assert (parts.setup.dtype, parts.setup.buffer_bytes) == ("float64", 48)
    flat = parts.read()
    flat["statistics"][-1] = 2.7
    model.table.zero_()
    parts.write(flat)
    assert model[1].num_batches_tracked == 3
    assert model.table.tolist() == [[0, 3], [1, 4], [2, 5]]


def test_the_settings_reach_the_rounds():
    given = {"codec": "int4", "downlink": "bf16", "seed": 5, "outer_optimizer": {"lr": 0.3}}
    model, optimizer = create(torch.float32)
    method = ModelParts(model, [optimizer], Settings.from_arguments("diloco", None, given)).setup.make_method()
    like = torch.zeros(1 << 16)
    assert method.uplink.message_bytes(like) < 0.6 * len(like)
    assert method.downlink.message_bytes(like) == 2 * len(like)
    assert method.rand.seed == Rand(5).seed
    assert method.outer_optimizer.lr == 0.3


def test_masked_words_are_longer_for_audits_and_without_a_codec():
    cases = ({}, AUDITED, {"codec": "identity"}, {"codec": "identity", **AUDITED})
    assert [Settings(**each).word_bits for each in cases] == [8, 16, 32, 32]


def test_keys_are_pinned_as_bytes_and_stay_out_of_the_description():
    settings = Settings(members=["ab" * 32], **AUDITED)
    assert (settings.pinned, Settings().pinned) == ({b"\xab" * 32}, None)
    assert "abab" not in settings.describe()


def test_under_masks_only_the_servers_changes_have_a_codec_and_it_stays():
    method = make_setup(program="auto", codec="bf16", has_default_codec=True, **MASKED).make_method()
    like = torch.zeros(64)
    assert (method.uplink.message_bytes(like), method.downlink.message_bytes(like)) == (256, 128)
    assert (method.summed, method.may_coarsen) == (3, False)


def test_a_protected_run_allows_packets_of_four_models():
    assert [make_setup(**each).count_packet_bytes() for each in ({}, MASKED, AUDITED)] == [256, 1024, 1024]


def test_the_optimizers_properties_reach_the_rounds():
    cases = ({"has_fixed_length": True}, {"is_adaptive": True}, {"optimizers": {"optimizer": "AdamW"}})
    methods = [change(make_setup(), **each).make_method() for each in cases]
    assert [each.has_bounded_steps for each in methods] == [False, True, True]
    assert [each.has_fixed_length for each in methods] == [True, False, False]


def test_a_worker_completes_only_what_an_earlier_version_has_not_stored():
    current = make_setup()
    of_0_5 = change(current, optimizers={})
    of_0_6 = change(of_0_5, naming=Naming(aliases={"old": "weight"}))
    worker = change(current, naming=Naming(aliases={"new": "weight"}), optimizers={"optimizer": "Adam"})
    assert of_0_5.complete(worker) == worker
    assert of_0_6.complete(worker) == change(worker, naming=of_0_6.naming)
    assert current.complete(worker) is current
    assert of_0_5.complete(of_0_5) is of_0_5


def test_other_arithmetic_needs_a_tolerance():
    exact = make_setup(**AUDITED)
    tolerant = make_setup(**AUDITED, tolerance=0.01)
    assert "rounds differently" in exact.describe_difference(change(exact, arithmetic="other"))
    assert tolerant.describe_difference(change(tolerant, arithmetic="other")) is None


def test_another_kind_of_optimizer_is_named_if_it_is_known():
    run = make_setup()
    other = change(run, is_adaptive=True, optimizers={"optimizer": "Adam"})
    assert run.describe_difference(other).endswith(": it has the optimizer Adam, where the run has SGD")
    assert run.describe_difference(change(other, optimizers={})).endswith("other local steps")
