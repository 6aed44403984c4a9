"""Owner and two servers in memory, with keys that a seed names; what each server receives is kept."""

from __future__ import annotations

from hashlib import sha256

import torch

from quorate.privacy.private_prediction.shares import Dealer, Holder


def key(name, seed=0):
    return sha256(f"{name} {seed}".encode()).digest()


class Servers:
    """Deal, then run both servers' generators in turns.

    Args:
        deal: is called with the dealer.
    """

    def __init__(self, deal, seed=0):
        keys = key("first", seed), key("second", seed)
        self.dealer, self.holders = Dealer(keys, key("owner", seed)), [Holder(i, keys[i]) for i in (0, 1)]
        self.received = [[], []]
        self.deal(deal)

    def deal(self, deal):
        made = deal(self.dealer)
        self.dealt = self.dealer.take_outgoing()
        self.holders[1].receive(self.dealt)
        return made

    def run(self, evaluate):
        """Return both servers' results of `evaluate(holder)`; messages are kept as pairs (received, own)."""
        running = [evaluate(holder) for holder in self.holders]
        results, sent = [None, None], [None, None]
        while None in results:
            sent, before = [None, None], sent
            for i, each in enumerate(running):
                try:
                    sent[i] = next(each) if before[i] is None else each.send(before[1 - i])
                except StopIteration as stop:
                    results[i] = stop.value
            assert (sent[0] is None) == (sent[1] is None)
            if sent[0] is not None:
                assert sent[0].shape == sent[1].shape
                for i in (0, 1):
                    self.received[i].append((sent[1 - i].clone(), sent[i].clone()))
        return results


def numbers(*shape, largest, seed=0):
    return torch.randint(-largest, largest, shape, generator=torch.Generator().manual_seed(seed))
