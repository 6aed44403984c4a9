from __future__ import annotations

from types import SimpleNamespace

import torch
from torch import nn

from quorate.loops.script.wrappers import unwrap_model, unwrap_optimizers
from quorate.loops.step.watched import WatchedScript
from tests.loops.script.stand_ins import DPOptimizer, Wrapper, make_script


def test_the_model_is_found_inside_opacus_and_the_compiler():
    class AbstractGradSampleModule(nn.ModuleDict):
        pass

    class GradSampleModule(AbstractGradSampleModule):
        pass

    model = nn.Identity()
    assert unwrap_model(GradSampleModule({"_module": nn.ModuleDict({"_orig_mod": model})})) is model


def test_an_optimizer_that_refers_to_itself_or_to_a_name_wraps_nothing():
    optimizer = torch.optim.SGD([torch.zeros(1)])
    optimizer.optimizer = optimizer
    optimizer.base_optimizer = "sgd"
    assert unwrap_optimizers(optimizer) == [optimizer]


def test_layers_are_the_wrappers_with_a_state_that_belong_to_no_framework():
    plain = make_script()
    first, second = plain.optimizers
    inner = Wrapper(second, "base_optimizer")
    noisy = DPOptimizer(inner)
    stateless = Wrapper(noisy)
    del stateless.state
    outer = Wrapper(stateless, "_optimizer")
    script = WatchedScript(plain.model, [first, SimpleNamespace(optimizer=outer, state={})], sends_gradients=False)
    assert script.optimizers == [first, second]
    assert script.layers == [[first], [outer, inner, second]]
    assert script.noisy_optimizers == [None, noisy]


def test_the_optimizer_is_matched_with_the_shards_of_a_model_that_fsdp_has_gathered():
    shard = nn.Parameter(torch.zeros(1))

    class FSDPModule(nn.ParameterList):
        def reshard(self):
            self[0] = shard

    optimizer = torch.optim.SGD([shard])
    assert WatchedScript(FSDPModule([torch.zeros(2)]), optimizer).layers == [[optimizer]]
