"""A task whose factors are all powers of two, so that every machine computes the same bits."""

import torch

import quorate


def create_model():
    model = torch.nn.Linear(1, 4, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model


def points():
    data = quorate.Data(torch.ones(64, 1), (torch.arange(256.0) * 5 % 7).view(64, 4))
    return quorate.Task(model=create_model, loss=torch.nn.functional.mse_loss, train=data, test=data, metrics={})
