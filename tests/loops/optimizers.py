"""A small optimizer for each behaviour that those of other libraries have."""

from __future__ import annotations

import torch


class OwnAdamW(torch.optim.Optimizer):
    """No class of PyTorch, with decoupled weight decay."""

    def __init__(self, parameters, lr=0.01, weight_decay=0.0):
        super().__init__(parameters, {"lr": lr, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            rate = self.choose_rate(group)
            for each in group["params"]:
                if each.grad is not None:
                    state = self.state[each]
                    state["step"] = state.get("step", 0) + 1
                    direction = self.find_direction(each.grad.float(), state)
                    self.move(each, state, -rate * (direction + group["weight_decay"] * each.float()))

    def choose_rate(self, group):
        return group["lr"]

    def find_direction(self, gradient, state):
        square = state.setdefault("square", torch.zeros_like(gradient)).lerp_(gradient**2, 0.01)
        return gradient / ((square / (1 - 0.99 ** state["step"])).sqrt() + 1e-8)

    def move(self, parameter, state, change):
        parameter.add_(change)


class MasterWeights(OwnAdamW):
    def move(self, parameter, state, change):
        parameter.copy_(state.setdefault("master", parameter.float().clone()).add_(change))


class EarlyMasterWeights(OwnAdamW):
    """Its constructor copies the weights, into an attribute."""

    def __init__(self, parameters, lr=0.01):
        super().__init__(parameters, lr)
        self.masters = {id(p): p.detach().float().clone() for group in self.param_groups for p in group["params"]}

    def move(self, parameter, state, change):
        parameter.copy_(self.masters[id(parameter)].add_(change))


class ScheduleFree(OwnAdamW):
    def move(self, parameter, state, change):
        last = state.setdefault("z", parameter.float().clone())
        mean = (parameter - 0.1 * last) / 0.9
        last.add_(change)
        parameter.copy_(0.9 * mean.lerp(last, 1 / state["step"]) + 0.1 * last)


class StochasticRounding(OwnAdamW):
    def move(self, parameter, state, change):
        bits = (parameter + change).view(torch.int32) + torch.randint(1 << 16, parameter.shape, dtype=torch.int32)
        parameter.copy_((bits >> 16 << 16).view(torch.float32))


class Kahan(OwnAdamW):
    def move(self, parameter, state, change):
        exact = parameter + change + state.get("lost", 0)
        state["lost"] = exact - parameter.copy_(exact)


class NegativeKahan(OwnAdamW):
    """Keeps the excess, as the textbook does, and only for weights of 16 bits."""

    def move(self, parameter, state, change):
        exact = parameter + change - state.get("excess", 0)
        parameter.copy_(exact)
        if parameter.element_size() == 2:
            state["excess"] = parameter - exact


class SignOfCodes(OwnAdamW):
    """Like Lion with 8 bits, if no code stands for 0. Small tensors have an exact state."""

    def find_direction(self, gradient, state):
        mean = 0.5 * state.get("mean", 0) + 0.5 * gradient
        state["mean"] = ((64 * mean).floor() + 0.5) / 64 if mean.numel() >= 4096 else mean
        return mean.sign()


class QuantisedMomentum(OwnAdamW):
    def find_direction(self, gradient, state):
        mean = 0.5 * state.get("codes", 0) * state.get("scale", 0) + 0.5 * super().find_direction(gradient, state)
        state["scale"] = mean.abs().max() / 127 + 1e-20
        state["codes"] = (mean / state["scale"]).round().to(torch.int8)
        return mean


class StepSizeInGroup(OwnAdamW):
    """Like Prodigy, it keeps a number in its group that depends on its gradients."""

    def choose_rate(self, group):
        group["d"] = 0.9 * group.get("d", 1.0) + 0.1 + 0.01 * float(group["params"][0].grad.sum().sin())
        return group["lr"] * group["d"]


class WithoutRate(OwnAdamW):
    """Like transformers' Adafactor, it has `lr=None`."""

    def __init__(self, parameters, lr=0.01, weight_decay=0.0):
        super().__init__(parameters, None, weight_decay)
        self.rate = lr

    def choose_rate(self, group):
        return self.rate


class SearchingRate(OwnAdamW):
    """Like Prodigy, it begins with tiny steps, and lengthens them while its gradients point away from the start."""

    def move(self, parameter, state, change):
        distance = parameter - state.setdefault("start", parameter.clone())
        state["size"] = max(state.get("size", 1e-6), float((distance * change.sign()).mean()))
        parameter.add_(change, alpha=state["size"])


class Lion(torch.optim.Optimizer):
    """Algorithm 2 of Chen et al., "Symbolic discovery of optimization algorithms", 2023, without weight decay."""

    def __init__(self, parameters, lr=0.01, betas=(0.9, 0.99)):
        super().__init__(parameters, {"lr": lr, "betas": betas})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            first, second = group["betas"]
            for each in group["params"]:
                mean = self.state[each].setdefault("mean", torch.zeros_like(each))
                each.sub_(group["lr"] * (first * mean + (1 - first) * each.grad).sign())
                mean.copy_(second * mean + (1 - second) * each.grad)


class Clamping(OwnAdamW):
    def move(self, parameter, state, change):
        parameter.add_(change).clamp_(-0.4, 0.4)


class ClippedAdamW(torch.optim.AdamW):
    """PyTorch runs its hooks twice, once a plain AdamW has existed."""

    def __init__(self, *args, **kwargs):
        torch.optim.AdamW([torch.zeros(1)])
        super().__init__(*args, **kwargs)

    def step(self, closure=None):
        torch.nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 10.0)
        return super().step(closure)


class Lookahead(torch.optim.Optimizer):
    """Wraps SGD, and writes its slow weights after every few steps."""

    def __init__(self, parameters, lr, period=4):
        self.optimizer = torch.optim.SGD(parameters, lr)
        super().__init__(self.optimizer.param_groups, {})
        self.period = period
        self.calls = 0

    @torch.no_grad()
    def step(self):
        parameters = self.param_groups[0]["params"]
        slow = [self.state[each].setdefault("slow", each.clone()) for each in parameters]
        self.optimizer.step()
        self.calls += 1
        for each, weights in zip(parameters, slow, strict=True) if self.calls % self.period == 0 else ():
            self.pull(each, weights)

    def pull(self, parameter, slow):
        parameter.copy_(slow.lerp_(parameter, 0.5))


class Anchored(Lookahead):
    def pull(self, parameter, slow):
        parameter.lerp_(slow, 0.5)


UNDOING = (MasterWeights, EarlyMasterWeights, ScheduleFree)
KEEPING = (OwnAdamW, StochasticRounding, Kahan, QuantisedMomentum, StepSizeInGroup, WithoutRate, Clamping, ClippedAdamW)
