"""A script with Opacus as a worker."""

from __future__ import annotations

from contextlib import nullcontext
from tempfile import mkdtemp

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.federation.worker import opacus as ours
from quorate.loops.privacy import party_ledger
from tests.loops.federation.virtual import World

opacus = pytest.importorskip("opacus")
from opacus.utils.batch_memory_manager import BatchMemoryManager  # noqa: E402

from tests.loops.privacy.runs import read_charges  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


@pytest.fixture(autouse=True)
def own_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)  # the workers' ledgers are beside their invitations


class Script:
    def __init__(self, seed=0, **settings):
        torch.manual_seed(0)
        self.network = nn.Sequential(nn.Linear(4, 2), nn.Identity())
        self.network[1].register_buffer("seen", torch.zeros(1))
        self.x = torch.randn(80, 4, generator=torch.Generator().manual_seed(seed))
        self.engine = opacus.PrivacyEngine(accountant="rdp")
        self.model, self.optimizer, self.loader = self.engine.make_private(
            module=self.network,
            optimizer=torch.optim.Adam(self.network.parameters(), 0.1),
            data_loader=DataLoader(TensorDataset(self.x, (self.x[:, 0] > 0).long()), 16),
            **{"noise_multiplier": 1.0, "max_grad_norm": 1.0} | settings,
        )
        self.sizes = []

    def step(self, x, y, factor=1.0):
        self.optimizer.zero_grad()
        loss = nn.functional.cross_entropy(self.model(x), y)
        quorate.log(loss=loss)
        (factor * loss).backward()
        self.optimizer.step()
        self.sizes.append(len(x))

    def distribute(self, program="auto", **settings):
        return quorate.distributed(self.model, self.optimizer, program, sampler=self.loader, **settings)

    def train(self, machine=None, factor=1.0, **settings):
        with self.distribute(steps=20, **settings) if settings else nullcontext() as loop:
            for _ in range(4):
                for x, y in self.loader:
                    if machine:
                        machine.sleep(1.0)
                        loop.set_batch_sizes([len(x)])
                    self.step(x, y, factor)
        return self


def fix_generators(patch, seed=0):
    patch.setattr(ours, "make_secret_generator", lambda _: torch.Generator().manual_seed(seed))


@pytest.mark.promise
@pytest.mark.parametrize("masks", [False, True])
def test_workers_learn_and_have_the_epsilon_of_opacus_alone(world, monkeypatch, masks):
    fix_generators(monkeypatch)
    for number in range(3):
        world.start(Script(number).train, number, workers=3, secure_aggregation=masks)
    first, *_ = world.run()
    assert first.engine.accountant.history == Script().train().engine.accountant.history == [(1.0, 0.2, 20)]
    assert (first.model(first.x).argmax(1) == (first.x[:, 0] > 0)).float().mean() > 0.85
    assert [name for name, _ in world.setup.parameters] == ["0.weight", "0.bias"]


@pytest.mark.integration
def test_with_equal_noisy_gradients_other_data_and_batches_give_equal_messages(tmp_path):
    heard = []
    for seed in range(2):
        with pytest.MonkeyPatch.context() as patch:
            fix_generators(patch)
            patch.chdir(mkdtemp(dir=tmp_path))
            patch.setattr(party_ledger, "_now", lambda: "2027")
            patch.setattr("secrets.randbits", lambda _: 1)
            world = World(patch)
            world.heard = []
            script = Script(seed)
            script.loader.batch_sampler.num_samples -= seed
            torch.manual_seed(seed)
            world.start(script.train, 0, factor=0.0)
            world.run()
        heard.append(
            [
                (header, {name: [each.tolist() for each in message] for name, message in tensors.items()})
                for _, (header, tensors) in world.heard
            ]
        )
    assert len(heard[0]) > 20
    assert heard[0] == heard[1]


@pytest.mark.integration
def test_the_scripts_seed_decides_neither_noise_nor_batches():
    scripts = []
    for _ in range(2):
        with pytest.MonkeyPatch.context() as patch:
            world = World(patch)
            world.start(Script(noise_generator=torch.Generator().manual_seed(0)).train, 0, factor=0.0)
            scripts += world.run()
    assert scripts[0].sizes != scripts[1].sizes
    assert not scripts[0].network[0].weight.allclose(scripts[1].network[0].weight)


def test_a_secret_generator_does_not_follow_from_its_seed():
    secret = ours.make_secret_generator(torch.device("cpu"))
    guessed = torch.Generator().manual_seed(secret.initial_seed())
    noise, guess = (torch.randn(10_000, generator=each) for each in (secret, guessed))
    assert (noise == guess).sum() < 3
    assert (noise.mean().item(), noise.std().item()) == pytest.approx((0, 1), abs=0.07)


@pytest.mark.integration
def test_parts_of_a_batch_are_one_step_also_in_the_ledger(world):
    def train(machine, federation):
        script = Script()
        manager = BatchMemoryManager(data_loader=script.loader, max_physical_batch_size=4, optimizer=script.optimizer)
        with script.distribute(federation=federation, steps=20), manager as loader:
            for x, y in loader:
                machine.sleep(0.4)
                script.step(x, y)

    world.start(Script().train, 0)
    world.start(train, 1, at=3.0)
    world.run()
    assert world.count_steps()[1] == 5
    assert [(each["noise_multiplier"], each["drawn"]) for each in read_charges(1)] == [(1.0, 0.2)] * 5


@pytest.mark.parametrize(
    ("habit", "says"),
    [
        (lambda script: script.optimizer.original_optimizer.step(), "without Opacus's noise"),
        (lambda script: list(quorate.split_work(script.loader)), "other batches than Opacus counts"),
        (lambda script: script.network[1].seen.add_(script.x.sum()), "has no noise"),
    ],
)
def test_what_would_leave_without_noise_is_refused(world, habit, says):
    def train(machine, federation):
        script = Script()
        with script.distribute(federation=federation):
            script.step(*next(iter(script.loader)))
            habit(script)

    world.start(train, 0)
    with pytest.raises(QuorateError, match=says):
        world.run()


def test_the_optimizer_within_that_of_opacus_is_refused():
    script = Script()
    script.optimizer = script.optimizer.original_optimizer
    with pytest.raises(QuorateError, match="adds no noise"):
        script.train(federation="absent.json")
