"""Tiny models with parameters of all kinds, and optimizers as scripts make them."""

import warnings

import torch
from torch import nn
from torch.nn import functional
from torch.optim import lr_scheduler
from torch.utils.checkpoint import checkpoint

SAMPLES, WIDTH = 24, 4


def samples(dtype=torch.float64):
    """Return inputs whose first column names an expert: 1 in three samples, 2 in none."""
    generator = torch.Generator().manual_seed(0)
    x, y = (torch.randn(SAMPLES, size, generator=generator, dtype=torch.float64) for size in (WIDTH, 1))
    x[:, 0] = 0
    x[[5, 11, 17], 0] = 1
    return x.to(dtype), y.to(dtype)


class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 1)

    def hidden(self, x):
        return self.body(x)

    def forward(self, x):
        return self.head(self.hidden(x).tanh())


class Unused(Plain):
    def __init__(self):
        super().__init__()
        self.old = nn.Linear(WIDTH, 1)


class Experts(Plain):
    """Each expert has an adapter whose first matrix has the gradient 0 in its first step."""

    def __init__(self):
        super().__init__()
        self.experts = nn.ModuleList(nn.Sequential(nn.Linear(WIDTH, 2), nn.Linear(2, WIDTH)) for _ in range(3))
        for expert in self.experts:
            nn.init.zeros_(expert[1].weight)

    def hidden(self, x):
        hidden = self.body(x)
        for number in x[:, 0].unique().long().tolist():
            hidden = hidden + (x[:, :1] == number) * self.experts[number](x)
        return hidden


class NegativeZero(Plain):
    """The gradient of `idle` is -0.0, which is a gradient: weight decay applies."""

    def __init__(self):
        super().__init__()
        self.idle = nn.Parameter(torch.ones(()))

    def hidden(self, x):
        return self.body(x) + self.idle * -0.0


class TiedAndFrozen(Plain):
    def __init__(self):
        super().__init__()
        self.again, self.fixed, self.fixed_again = (nn.Linear(WIDTH, WIDTH) for _ in range(3))
        self.again.weight, self.fixed_again.weight = self.body.weight, self.fixed.weight
        self.fixed.requires_grad_(False)

    def hidden(self, x):
        return self.fixed_again(self.again(self.fixed(self.body(x))))


class Strided(Plain):
    def __init__(self):
        super().__init__()
        self.body.weight = nn.Parameter(torch.randn(WIDTH, WIDTH).t() / 2)
        self.convolution = nn.Conv2d(2, 2, (2, 1), padding="valid").to(memory_format=torch.channels_last)

    def hidden(self, x):
        return self.body(x) + self.convolution(x.view(-1, 2, 2, 1)).flatten(1).repeat(1, 2)


class WeightNorm(Plain):
    def __init__(self):
        super().__init__()
        nn.utils.parametrizations.weight_norm(self.body)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", FutureWarning)
            nn.utils.weight_norm(self.head)


class SpectralNorm(Plain):
    def __init__(self):
        super().__init__()
        nn.utils.parametrizations.spectral_norm(self.body)


class Embedded(Plain):
    def __init__(self, **settings):
        super().__init__()
        self.table = nn.Embedding(6, WIDTH, **(settings or {"padding_idx": 0}))

    def hidden(self, x):
        return self.body(x) + self.table((x[:, 1].abs() * 3).long().clamp(max=5))


class Recurrent(Plain):
    def __init__(self):
        super().__init__()
        self.lstm, self.gru = nn.LSTM(1, 2, batch_first=True), nn.GRU(2, 1, batch_first=True)

    def hidden(self, x):
        return self.gru(self.lstm(self.body(x).unsqueeze(-1))[0])[0].squeeze(-1)


class Hooked(Plain):
    def __init__(self):
        super().__init__()
        self.body.weight.register_hook(torch.tril)
        self.head.weight.register_post_accumulate_grad_hook(self._keep_first)

    @staticmethod
    def _keep_first(parameter):
        parameter.grad[:, 1:] = 0


class Checkpointed(Plain):
    def __init__(self):
        super().__init__()
        self.inner = nn.Linear(WIDTH, WIDTH)

    def hidden(self, x):
        if not torch.is_grad_enabled():
            return self.inner(self.body(x))
        return checkpoint(self.inner, checkpoint(self.body, x, use_reentrant=False), use_reentrant=True)


class Constrained(Plain):
    """Limits its weights in `forward`, as EEGNet does."""

    def hidden(self, x):
        self.body.weight.data = self.body.weight.data.renorm(2, 0, 0.3)
        self.head.weight.data.clamp_(-0.2, 0.2)
        return self.body(x)


class Lazy(Plain):
    def __init__(self):
        super().__init__()
        self.body = nn.LazyLinear(WIDTH)


class Complex(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight, self.old = (nn.Parameter(torch.randn(WIDTH, 1, dtype=torch.complex64)) for _ in range(2))

    def forward(self, x):
        return (x.to(self.weight.dtype) @ self.weight).abs()


def loss(output, y):
    return functional.mse_loss(output, y) - 10  # a loss may be negative


class HandWritten(torch.optim.Optimizer):
    """Keeps numbers in its state and in its groups, writes to gradients, and gives parameters other memory."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.05, "calls": 0})

    def step(self):
        for group in self.param_groups:
            group["calls"] += 1
            for parameter in (each for each in group["params"] if each.grad is not None):
                state = self.state[parameter]
                state["step"] = state.get("step", 0) + 1
                parameter.grad.add_(parameter.data, alpha=0.1)
                parameter.data = parameter.data - group["lr"] / (state["step"] + group["calls"]) * parameter.grad


def _groups(model):
    others = [each for name, each in model.named_parameters() if not name.startswith("head")]
    return [{"params": model.head.parameters(), "lr": 0.03, "weight_decay": 0.0}, {"params": others}]


def one_cycle(model):
    optimizer = torch.optim.AdamW(_groups(model), weight_decay=0.1)
    return optimizer, lr_scheduler.OneCycleLR(optimizer, [0.03, 0.01], total_steps=12)


def warm_cosine(model):
    optimizer = torch.optim.SGD(_groups(model), lr=0.1, momentum=0.9, weight_decay=0.1)
    parts = [lr_scheduler.LinearLR(optimizer, 0.1, total_iters=3), lr_scheduler.CosineAnnealingLR(optimizer, 9)]
    return optimizer, lr_scheduler.SequentialLR(optimizer, parts, [3])


def by_lambda(model):
    optimizer = torch.optim.Adagrad(_groups(model), lr=0.1, weight_decay=0.1, initial_accumulator_value=0.1)
    return optimizer, lr_scheduler.LambdaLR(optimizer, lambda step: min(step / 2, 1 - step / 13))


def tensor_lr(model):
    optimizer = torch.optim.Adam(model.parameters(), lr=torch.tensor(0.02, dtype=torch.float64))
    return optimizer, lr_scheduler.StepLR(optimizer, 2, 0.5)


def hand_written(model):
    return HandWritten(model.parameters()), None


def on_plateau(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return optimizer, lr_scheduler.ReduceLROnPlateau(optimizer)
