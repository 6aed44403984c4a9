"""The client and the owner in memory, with seeded keys. The messages that each one receives are kept."""

from __future__ import annotations

from functools import cache

import numpy as np

from quorate.privacy.private_prediction.shares import Stream
from quorate.privacy.two_party.channel import Channel
from quorate.privacy.two_party.circuits import split_bits
from quorate.privacy.two_party.garbling import Evaluator, Garbler
from quorate.privacy.two_party.hashing import BlockHash
from quorate.privacy.two_party.transfer_extension import Receiver, Sender
from tests.privacy.private_prediction.servers import key


@cache
def _base_keys(seed):
    return [[key(f"{side} {index}", seed) for index in range(128)] for side in range(2)]


class Parties:
    """A session whose base transfers have been replaced by their result."""

    def __init__(self, seed=0):
        delta, keys = np.frombuffer(key("delta", seed)[:16], np.uint64) | np.array([1, 0], np.uint64), _base_keys(seed)
        choices = np.unpackbits(delta.view(np.uint8), bitorder="little")
        self.client, self.owner, hash_key = Channel(), Channel(), key("hash", seed)[:16]
        chosen = [Stream(keys[bit][index]) for index, bit in enumerate(choices)]
        self.sender = Sender(self.owner, BlockHash(hash_key), delta, chosen)
        self.receiver = Receiver(self.client, BlockHash(hash_key), [[Stream(each) for each in side] for side in keys])
        self.garbler = Garbler(self.owner, self.sender.hasher, delta)
        self.evaluator = Evaluator(self.client, self.receiver.hasher)
        self.seen_by_client, self.seen_by_owner = [], []

    def to_owner(self):
        self.seen_by_owner.append(self.client.flush())
        self.owner.receive(self.seen_by_owner[-1])

    def to_client(self):
        self.seen_by_client.append(self.owner.flush())
        self.client.receive(self.seen_by_client[-1])

    def run(self, client, owner):
        """Run both parties' steps in turns, and return their results."""
        results = {}
        next(owner)  # the owner begins by waiting
        while len(results) < 2:
            for steps, deliver in ((client, self.to_owner), (owner, self.to_client)):
                if steps not in results:
                    try:
                        next(steps)
                    except StopIteration as stop:
                        results[steps] = stop.value
                    deliver()
        return results[client], results[owner]

    def compute(self, circuit, of_client, of_owner, bits):
        """Return the bits (bits, ...) of `circuit(gates, word, word)` for both parties' integers."""
        client_bits, owner_bits = split_bits(of_client, bits), split_bits(of_owner, bits)
        labels = self.receiver.transfer(client_bits)
        self.to_owner()
        garbler, evaluator = self.garbler, self.evaluator
        garbler.reveal(circuit(garbler, self.sender.transfer(client_bits.shape), garbler.constant(owner_bits)))
        self.to_client()
        return evaluator.reveal(circuit(evaluator, labels, evaluator.constant(0 * owner_bits))).astype(np.int64)
