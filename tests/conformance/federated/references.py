"""Federated algorithms and server optimizers as plain PyTorch loops; the module of each cites its paper.

Only the random choices come from Quorate: the clients of a round, the order of samples, and the seeds of dropout. The
papers' formulas apply to trained parameters. Running statistics are averaged, with the weights of the clients.
"""

from collections import defaultdict

import torch
from torch import nn

from quorate.core.prng import Rand
from tests.conformance.federated.models import SHARDS, SIZES, X, Y, build_model


def server_sgd(parameters, lr=1.0):
    return torch.optim.SGD(parameters, lr)


def server_momentum(parameters, lr=0.7, momentum=0.9, nesterov=True):
    return torch.optim.SGD(parameters, lr, momentum, nesterov=nesterov)


class FedAdam:
    """Reddi et al., algorithm 2, which has no bias correction."""

    def __init__(self, parameters, lr=0.01, beta1=0.9, beta2=0.99, adaptivity=1e-3):
        self.parameters = parameters
        self.lr = lr
        self.beta1 = beta1
        self.beta2 = beta2
        self.tau = adaptivity
        self.m = [0.0] * len(parameters)
        self.v = [adaptivity**2] * len(parameters)

    def step(self):
        for i, x in enumerate(self.parameters):
            delta = -x.grad
            self.m[i] = self.beta1 * self.m[i] + (1 - self.beta1) * delta
            self.v[i] = self.second_moment(self.v[i], delta**2)
            x += self.lr * self.m[i] / (self.v[i].sqrt() + self.tau)

    def second_moment(self, v, square):
        return self.beta2 * v + (1 - self.beta2) * square


class FedYogi(FedAdam):
    def second_moment(self, v, square):
        return v - (1 - self.beta2) * square * torch.sign(v - square)


class FedAdagrad(FedAdam):
    def __init__(self, parameters, beta1=0.0, **settings):
        super().__init__(parameters, beta1=beta1, **settings)

    def second_moment(self, v, square):
        return v + square


SERVER_OPTIMIZERS = {
    "sgd": server_sgd,
    "momentum": server_momentum,
    "adam": FedAdam,
    "yogi": FedYogi,
    "adagrad": FedAdagrad,
}


def read_state(model):
    """Return copies of a model's parameters and running statistics by name; a tied parameter appears once."""
    tensors = [*model.named_parameters(), *model.named_buffers()]
    return {name: tensor.detach().clone() for name, tensor in tensors if tensor.is_floating_point()}


def without_name(table):
    return {key: value for key, value in table.items() if key != "name"}


class FedAvg:
    """McMahan et al., algorithm 1. `x` is the server's model, and `y` a client's after its training."""

    def __init__(self, tables):
        self.tables = tables
        self.settings = tables["algorithm"]
        self.model = build_model(tables["task"]["features"])
        self.x = read_state(self.model)
        self.trained = [name for name, each in self.model.named_parameters() if each.requires_grad]
        self.statistics = [name for name in self.x if "running" in name]
        self.personal = set(self.list_personal())
        if tables.get("buffers") == {"name": "local"}:
            self.personal.update(self.statistics)
        self.kept = defaultdict(dict)  # the personal tensors of each client
        self.client_state = defaultdict(lambda: defaultdict(float))
        self.server_state = defaultdict(float)
        self.steps = {}  # of each client's last training
        self.round = 0
        outer = tables.get("outer_optimizer", {"name": "sgd"})
        self.shared = [name for name in self.trained if name not in self.personal]
        self.optimizer = SERVER_OPTIMIZERS[outer["name"]]([self.x[name] for name in self.shared], **without_name(outer))

    def list_personal(self):
        return []

    def weight(self, client):
        return SIZES[client]

    def client_model(self, client):
        return self.x | self.kept[client]

    def draw_batches(self, client, purpose, epochs):
        for epoch in range(epochs or self.tables["program"]["epochs"]):
            generator = Rand(self.tables["seed"]).fold(purpose, "round", self.round, client, epoch).generator()
            order = torch.randperm(SIZES[client], generator=generator)
            yield from SHARDS[client][order].split(self.tables["program"]["batch"])

    def train(self, client, start, penalty=None, names=None, purpose="batch", epochs=None):
        """Minimise the client's loss plus `penalty(name, parameter)` over the parameters in `names`."""
        self.model.load_state_dict(start, strict=False)
        parameters = {name: self.model.get_parameter(name) for name in names or self.trained}
        optimizer = torch.optim.SGD(parameters.values(), **without_name(self.tables["optimizer"]))
        for step, batch in enumerate(self.draw_batches(client, purpose, epochs)):
            with torch.random.fork_rng(devices=[]):
                seed = Rand(self.tables["seed"]).fold("forward", purpose, self.round, client, step).seed
                torch.default_generator.manual_seed(seed)
                loss = nn.functional.cross_entropy(self.model(X[batch]), Y[batch])
            if penalty is not None:
                loss = loss + sum(penalty(name, w).sum() for name, w in parameters.items())
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            self.steps[client] = step + 1
        return read_state(self.model)

    def train_client(self, client, start):
        return self.train(client, start)

    def pseudo_gradient(self, name, y, p):
        """Return the old minus the new value of a parameter, given the clients' models `y` and their weights `p`."""
        return self.x[name] - sum(p[i] * y[i][name] for i in y)

    def run_round(self, clients):
        y = {i: self.train_client(i, self.x | self.kept[i]) for i in clients}
        p = {i: self.weight(i) / sum(map(self.weight, clients)) for i in clients}
        for i in clients:
            self.kept[i] = {name: y[i][name] for name in self.personal}
        for name in self.shared:
            self.x[name].grad = self.pseudo_gradient(name, y, p)
        self.optimizer.step()
        for name in set(self.statistics) - self.personal:
            self.x[name] = sum(p[i] * y[i][name] for i in y)
        self.round += 1


class FedSgd(FedAvg):
    def draw_batches(self, client, purpose, epochs):
        return [SHARDS[client]]


class FedProx(FedAvg):
    def train_client(self, client, start):
        mu = self.settings["mu"]
        return self.train(client, start, lambda name, w: mu / 2 * (w - start[name]) ** 2)


class FedNova(FedProx):
    def gradient_weight(self, client):
        """Return ||a_i||_1 in closed form, for either momentum or a proximal term."""
        tau = self.steps[client]
        alpha = self.tables["optimizer"]["lr"] * self.settings["mu"]
        if alpha:
            return (1 - (1 - alpha) ** tau) / alpha
        rho = self.tables["optimizer"].get("momentum", 0)
        return (tau - rho * (1 - rho**tau) / (1 - rho)) / (1 - rho)

    def pseudo_gradient(self, name, y, p):
        tau_eff = sum(p[i] * self.gradient_weight(i) for i in y)
        return tau_eff * sum(p[i] * (self.x[name] - y[i][name]) / self.gradient_weight(i) for i in y)


class Scaffold(FedAvg):
    def weight(self, client):
        if self.settings.get("weighted"):
            return SIZES[client]
        return 1

    def train_client(self, client, start):
        c = self.server_state
        c_i = self.client_state[client]
        y = self.train(client, start, lambda name, w: (c[name] - c_i[name]) * w)
        distance = self.steps[client] * self.tables["optimizer"]["lr"]
        for name in self.trained:
            c_i[name] = c_i[name] - c[name] + (start[name] - y[name]) / distance
        return y

    def pseudo_gradient(self, name, y, p):
        everyone = range(len(SIZES))
        total = sum(self.weight(i) * self.client_state[i][name] for i in everyone)
        self.server_state[name] = total / sum(map(self.weight, everyone))
        return super().pseudo_gradient(name, y, p)


class FedDyn(FedAvg):
    def weight(self, client):
        return 1

    def train_client(self, client, start):
        alpha = self.settings["alpha"]
        g = self.client_state[client]
        y = self.train(client, start, lambda name, w: alpha / 2 * (w - start[name]) ** 2 - g[name] * w)
        for name in self.trained:
            g[name] = g[name] - alpha * (y[name] - start[name])
        return y

    def pseudo_gradient(self, name, y, p):
        alpha = self.settings["alpha"]
        h = self.server_state
        h[name] = h[name] - alpha / len(SIZES) * sum(y[i][name] - self.x[name] for i in y)
        new = sum(y[i][name] for i in y) / len(y) - h[name] / alpha
        return self.x[name] - new


class Ditto(FedAvg):
    def train_client(self, client, start):
        def penalty(name, v):
            return self.settings["pull"] / 2 * (v - start[name]) ** 2

        epochs = self.settings["personal_epochs"]
        v = self.client_model(client)
        self.client_state[client] = self.train(client, v, penalty, purpose="personal", epochs=epochs)
        return self.train(client, start)

    def client_model(self, client):
        return self.client_state.get(client, self.x)


class FedPer(FedAvg):
    def list_personal(self):
        layers = self.settings.get("personal_layers", ["head"])
        return [name for name in self.x if name.partition(".")[0] in layers]


class FedRep(FedPer):
    def train_client(self, client, start):
        head = [name for name in self.trained if name in self.personal]
        with_head = self.train(client, start, names=head, purpose="head", epochs=self.settings["head_epochs"])
        return self.train(client, with_head, names=self.shared)


class LocalOnly(FedAvg):
    def run_round(self, clients):
        for client in clients:
            self.kept[client] = self.train(client, self.client_model(client))
        self.round += 1


class FedBuff(FedAvg):
    """Nguyen et al., algorithm 1, with clients weighted by samples.

    Running statistics move towards each client's by the weight of its reply.
    """

    def __init__(self, tables):
        super().__init__(tables)
        self.under_way = defaultdict(list)

    def send(self, client):
        y = self.train(client, self.x)
        delta = {name: self.x[name] - y[name] for name in self.trained}
        self.under_way[client].append((self.round, delta, y))

    def run_round(self, clients):
        step = defaultdict(float)
        for client in clients:
            version, delta, y = self.under_way[client].pop(0)
            weight = SIZES[client] / sum(SIZES[i] for i in clients) / (1 + self.round - version) ** 0.5
            for name in self.trained:
                step[name] += weight * delta[name]
            for name in self.statistics:
                step[name] += weight * (self.x[name] - y[name])
        for name in self.trained:
            self.x[name].grad = step[name]
        self.optimizer.step()
        for name in self.statistics:
            self.x[name] -= step[name]
        self.round += 1


ALGORITHMS = {
    "ditto": (Ditto, {"pull": 0.5, "personal_epochs": 2}),
    "fed_avg": (FedAvg, {}),
    "fed_dyn": (FedDyn, {"alpha": 0.3}),
    "fed_nova": (FedNova, {"mu": 0.5}),
    "fed_per": (FedPer, {}),
    "fed_prox": (FedProx, {"mu": 0.5}),
    "fed_rep": (FedRep, {"head_epochs": 2}),
    "fed_sgd": (FedSgd, {}),
    "local_only": (LocalOnly, {}),
    "scaffold": (Scaffold, {}),
}
"""The reference of each algorithm, and the settings with which it is compared."""
