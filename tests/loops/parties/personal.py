"""Parties with the same features and opposite labels, whom only a personal head can serve."""

from __future__ import annotations

import torch
from torch import nn

import quorate

ROWS = 128


def make_rows(party):
    x = torch.randn(ROWS, 4, generator=torch.Generator().manual_seed(party))
    return x, (x[:, 0] > 0).long() ^ (party % 2)


def train(party, activation=nn.ReLU, is_personal=True, prepare=lambda body: None, **settings):
    """Train a body with a head; return the accuracy, and the parameters of the body."""
    x, y = make_rows(party)
    loader = list(zip(x.split(16), y.split(16), strict=True))
    torch.manual_seed(0)
    body = nn.Sequential(nn.Linear(4, 8), activation(), nn.Linear(8, 8))
    prepare(body)
    head = nn.Linear(8, 2 + party * is_personal)
    shared = torch.optim.Adam(body.parameters(), 0.02)
    personal = torch.optim.Adam(head.parameters(), 0.02)
    if not is_personal:
        shared.add_param_group({"params": list(head.parameters())})
    with quorate.distributed(body, shared, "auto", samples=ROWS, **settings):
        for _ in range(3):
            for inputs, labels in quorate.split_work(loader):
                shared.zero_grad()
                personal.zero_grad()
                nn.functional.cross_entropy(head(body(inputs)), labels).backward()
                shared.step()
                if is_personal:
                    personal.step()
    accuracy = (head(body(x)).argmax(1) == y).float().mean().item()
    return accuracy, nn.utils.parameters_to_vector(body.parameters()).detach()
