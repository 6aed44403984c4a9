from __future__ import annotations

import pytest
import torch

from quorate.core.trees import flatten
from quorate.engines.federated_simulator.simulator import FederationSimulator
from quorate.engines.local_training.trainer import CohortTrainer
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.federated.algorithms.ditto import Ditto
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.algorithms.fed_nova import FedNova
from quorate.federated.algorithms.fed_prox import FedProx
from quorate.federated.algorithms.scaffold import Scaffold
from quorate.federated.client import Client
from quorate.federated.local import LocalSettings
from quorate.programs.federated import federated
from quorate.training.optimizer import Optimizer
from tests.engines.local_training.local_work import MODELS
from tests.tiny import classes
from tests.tiny import training as made_ready

SGD = Optimizer("sgd", {"lr": 0.2})


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [FedAvg(), FedProx(mu=0.1), Scaffold(), FedNova(), Ditto()])
@pytest.mark.parametrize("name", ["wide", "large"])
@pytest.mark.parametrize("codec", [Identity(), ErrorFeedback(TopK(0.2))])
def test_batched_and_sequential_training_give_the_same_federation_result(algorithm, name, codec):
    size, exchange = 20, Exchange(codec)
    build, shape = MODELS[name]
    task = classes(lambda: build().double(), n=230, shape=shape, dtype=torch.float64)
    made = made_ready(task, size, unequal=True)
    client = Client(made, algorithm, LocalSettings(SGD, 1, 4), exchange, Exchange(), size)

    def run(train):
        simulator = FederationSimulator(client, made.shards, train=train)
        more = {"algorithm": algorithm, "optimizer": SGD, "rounds": 3, "cohort": size}
        parameters = simulator.run(lambda server: federated(server, made, exchange, **more))
        return parameters, flatten(simulator.memory(3))

    together = CohortTrainer(made.gradient)
    (fast, memory), (slow, slow_memory) = run(together), run(None)
    assert together.reasons == {}
    assert (fast - slow).norm() <= 1e-9 * slow.norm()
    assert memory.keys() == slow_memory.keys()
    for key, value in memory.items():
        assert type(value) is torch.Tensor
        torch.testing.assert_close(value, slow_memory[key], rtol=1e-8, atol=1e-9)
