from __future__ import annotations

import copy
import re
from contextlib import ExitStack, contextmanager, nullcontext

import pytest
import torch
from torch.utils.data import ChainDataset, DataLoader, DistributedSampler

from quorate.core.errors import QuorateError
from quorate.core.layout import Layout
from quorate.loops.findings import Findings
from quorate.loops.script import search
from quorate.loops.step import watched
from quorate.loops.step.watched import WatchedScript
from quorate.training.optimizer_trial import Behaviour, Compensation
from tests.loops.script.stand_ins import DPOptimizer, RecordingTransport, Wrapper, make_script


@contextmanager
def watch(script, **settings):
    transport = RecordingTransport(script, **settings)
    with ExitStack() as stack:
        script.watch(transport, None, stack)
        yield transport


def write_after_a_step(script):
    script.writes[1].note_update(1.0)
    script.writes[1].remember()
    script.model[1].data.add_(1)


def test_opacus_is_refused_only_if_gradients_are_sent():
    plain = make_script()
    given = [plain.optimizers[0], DPOptimizer(plain.optimizers[1])]
    assert WatchedScript(plain.model, given, sends_gradients=False).optimizers == plain.optimizers
    with pytest.raises(QuorateError, match="unprotected"):
        WatchedScript(plain.model, given)


def test_the_optimizers_must_have_some_parameter_of_the_model():
    script = make_script()
    foreign = make_script().optimizers
    WatchedScript(script.model, [foreign[0], script.optimizers[1]])
    with pytest.raises(QuorateError, match="no parameter of the model"):
        WatchedScript(script.model, foreign)


@pytest.mark.parametrize(("outer", "inner"), [("resets", ""), ("", "resets")])
def test_a_wrapped_optimizer_behaves_as_the_inner_one_with_the_conflict_of_either(outer, inner, monkeypatch):
    plain = make_script()
    first, second = plain.optimizers
    wrapper = Wrapper(second)
    trials = {first: Behaviour(), wrapper: Behaviour(outer), second: Behaviour(inner, sets_own_rate=True)}
    monkeypatch.setattr(watched, "try_optimizer", trials.get)
    script = WatchedScript(plain.model, [first, wrapper])
    assert script.behaviours == [Behaviour(), Behaviour("resets", sets_own_rate=True)]
    assert "`Wrapper` resets" in script.describe_undone_merges()
    assert plain.describe_undone_merges() == ""


def test_only_optimizers_with_kahan_summation_have_a_compensation():
    script = make_script(Behaviour(), Behaviour(compensation=Compensation("lost", 1)))
    for optimizer, weight in zip(script.optimizers, script.model, strict=True):
        optimizer.state[weight]["lost"] = torch.tensor([3.0])
    layout = Layout.from_module(script.model)
    assert script.view_compensation(layout, list(script.model)).read(slice(0, 2), torch.ones(2)).tolist() == [0, 3]
    assert make_script().view_compensation(layout, list(script.model)) is None


@pytest.mark.parametrize("saves_within", [False, True])
@pytest.mark.parametrize("loads_within", [False, True])
def test_the_clock_resumes_with_the_first_optimizer(saves_within, loads_within):
    script = make_script()
    with watch(script):
        script.clock.is_used = True
        script.clock.skip(12, 0)
        state = script.optimizers[0].state_dict()
    if not saves_within:
        state = script.optimizers[0].state_dict()
    resumed = make_script()
    if not loads_within:
        resumed.optimizers[0].load_state_dict(state)
    with watch(resumed):
        if loads_within:
            resumed.optimizers[0].load_state_dict(state)
        assert resumed.clock.time == 12


@pytest.mark.parametrize(
    ("behaviour", "settings", "expected"),
    [
        (Behaviour(rounds_randomly=True), {"extrapolates": True}, ["rounds stochastically"]),
        (Behaviour(rounds_randomly=True), {}, []),
        (Behaviour(failure="KeyError"), {}, ["has failed (KeyError)"]),
        (Behaviour(failure="KeyError"), {"steps_locally": False}, []),
    ],
)
def test_an_optimizer_is_refused_only_where_its_behaviour_matters(behaviour, settings, expected):
    refusal = pytest.raises(QuorateError, match=re.escape(expected[0])) if expected else nullcontext()
    with refusal, watch(make_script(Behaviour(), behaviour), **settings):
        pass
    script = make_script(Behaviour(), behaviour)
    script.findings = Findings(["stochastic rounding", "untested optimizer"])
    with watch(script, **settings) as transport:
        assert not transport.warnings


def test_a_copy_counts_as_a_save_and_neither_model_keeps_hooks():
    script = make_script()
    with watch(script):
        twin = copy.deepcopy(script.model)
    assert script.uses.has_any_use
    for model in (twin, script.model):
        assert not any(each for name, each in vars(model).items() if name.endswith("_hooks"))


@pytest.mark.parametrize("differs", [False, True])
def test_a_shown_model_is_never_the_workers_own(differs):
    script = make_script()
    with watch(script, differs=differs) as transport:
        assert script.has_own_model() == differs
        with transport.show_common():
            assert not script.has_own_model()


def test_the_data_are_described_by_the_whole_indexed_loaders_in_any_order(monkeypatch):
    script = make_script()

    def describe(*loaders):
        monkeypatch.setattr(search, "find_loaders", lambda: loaders)
        return script.describe_data()

    first = DataLoader([1, 2], sampler=[0])
    other_data = DataLoader([3, 4], sampler=[0])
    other_sampler = DataLoader([1, 2], sampler=[1])
    assert describe(first) == []
    script.may_repeat_data = True
    assert len(set(describe(first, other_data, other_sampler))) == 3
    assert describe(first, other_data) == describe(other_data, first)
    assert describe(DataLoader([1, 2], sampler=DistributedSampler([1, 2], 2, 0)), DataLoader(ChainDataset([]))) == []


def test_repeated_data_are_logged_with_the_remedy():
    script = make_script()
    with watch(script) as transport:
        script.tell_of_repeated_data("if the data are equal")
    (line,) = transport.lines
    assert "split_work" in line


@pytest.mark.parametrize(("extrapolates", "is_last"), [(False, False), (True, True)])
def test_a_write_that_is_not_extrapolated_is_noted_without_a_warning(extrapolates, is_last):
    script = make_script()
    with watch(script, extrapolates=extrapolates):
        write_after_a_step(script)
        script.check_writes(1, is_last)
    assert script.writes[1].written == {"1"}


def test_a_write_is_reported_despite_a_load_into_another_optimizers_weights():
    script = make_script()
    with watch(script, extrapolates=True):
        write_after_a_step(script)
        script.model.load_state_dict({"0": torch.zeros(1)}, strict=False)
        with pytest.raises(QuorateError, match="extrapolate"):
            script.check_writes(1)


def test_a_load_is_not_reported_as_a_write():
    script = make_script()
    with watch(script, extrapolates=True):
        write_after_a_step(script)
        script.model.load_state_dict({"1": torch.zeros(1)}, strict=False)
        script.check_writes(1)
    assert not script.writes[1].written


@pytest.mark.parametrize("loaded", [None, ["1"]])
def test_accepted_weights_count_neither_as_written_nor_as_newly_loaded(loaded):
    script = make_script()
    with watch(script, extrapolates=True):
        write_after_a_step(script)
        script.model.load_state_dict({"1": torch.zeros(1)}, strict=False)
        script.accept_weights(1, loaded)
        script.check_writes(1)
    assert script.loads.find_changed(1) == loaded
    assert not script.writes[1].written


def test_a_state_dict_that_an_update_has_changed_in_place_loads_nothing_new():
    script = make_script()
    with watch(script):
        state = script.model.state_dict()
        script.optimizers[0].step()
        script.note_update()
        script.model.load_state_dict(state)
    assert script.loads.find_changed(0) == []


def test_a_step_is_refused_while_a_cuda_graph_captures_the_models_device(monkeypatch):
    script = make_script()
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
    script.require_possible_step()
    monkeypatch.setattr(torch.nn.Parameter, "is_cuda", True, raising=False)
    with pytest.raises(QuorateError, match="CUDA graph"):
        script.require_possible_step()
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: False)
    script.require_possible_step()
