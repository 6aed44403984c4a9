"""The guards around Opacus, with a stand-in for its optimizer."""

from __future__ import annotations

import random
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import torch
from torch.optim import SGD
from torch.utils.data import RandomSampler, SequentialSampler

from quorate.core.errors import QuorateError
from quorate.loops.federation.worker import opacus
from tests.loops.federation.worker.stand_ins import DPOptimizer, make_model


def make_script(secure_mode=False):
    model = make_model()
    optimizers = [DPOptimizer(SGD([each]), secure_mode) for each in model.parameters()]
    return SimpleNamespace(model=model, noisy_optimizers=optimizers)


def test_the_whole_state_of_a_secret_generator_is_drawn(monkeypatch):
    monkeypatch.setattr(opacus.secrets, "randbits", random.Random(0).getrandbits)
    generator = opacus.make_secret_generator(torch.device("cpu"))
    source = random.Random(0)
    assert generator.initial_seed() == source.getrandbits(64)
    twister = random.Random()  # the same algorithm as torch's
    twister.setstate((3, (*(source.getrandbits(32) for _ in range(624)), 624), None))
    expected = [twister.getrandbits(32) % 65536 for _ in range(624)]
    assert torch.randint(65536, (624,), generator=generator).tolist() == expected


@pytest.mark.parametrize("secure_mode", [False, True])
def test_noise_and_random_batches_get_secret_generators_unless_opacus_has_its_own(heap, secure_mode):
    script = make_script(secure_mode)
    poisson = SimpleNamespace(sample_rate=0.1, generator=None)
    shuffled = RandomSampler(range(3))
    ordered = SequentialSampler(range(3))
    heap += [shuffled, ordered]
    with ExitStack() as stack:
        opacus.NoisySteps(script, [poisson], stack)
    assert [each.generator is None for each in (*script.noisy_optimizers, poisson, shuffled)] == [secure_mode] * 4
    assert not hasattr(ordered, "generator")


def test_noise_allows_one_update_of_its_own_optimizer():
    script = make_script(secure_mode=True)
    with ExitStack() as stack:
        steps = opacus.NoisySteps(script, [], stack)
        script.noisy_optimizers[1].add_noise()
    assert [each.noisy_steps for each in script.noisy_optimizers] == [0, 1]
    with pytest.raises(QuorateError, match="without Opacus's noise"):
        steps.require_noise(0)
    steps.require_noise(1)
    with pytest.raises(QuorateError, match="without Opacus's noise"):
        steps.require_noise(1)


def test_a_plain_optimizer_beside_a_noisy_one_is_refused(make_process):
    process = make_process()
    process.optimizers = [DPOptimizer(SGD([process.model.weight])), SGD([process.model.bias])]
    with pytest.raises(QuorateError, match="adds no noise"):
        process.join()
