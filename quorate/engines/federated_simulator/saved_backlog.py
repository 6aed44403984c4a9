"""The backlog of secure aggregation in a checkpoint of a simulated federation."""

from __future__ import annotations

import json
from dataclasses import astuple
from math import inf
from typing import Any

import torch
from torch import Tensor

from quorate.core.trees import Tree, branch, leaf
from quorate.engines.federated_simulator.availability import Disconnection
from quorate.engines.federated_simulator.requests import InFlightRequest, requests_from_tree, requests_to_tree
from quorate.federated import ClientFailure, InMemoryReply, Request
from quorate.federated.backlog import Backlog

Undecided = dict[tuple[int, int, str], tuple[Tree, Request]]
"""The client's new memory and the request of each reply that is not yet accepted or rejected, by (client, round,
kind).
"""


def save_backlog(backlog: Backlog, undecided: Undecided) -> Tree:
    """Return a backlog as a tree, with what the simulator needs to accept its replies."""
    replies, entries = dict[str, Tree](), list[dict[str, Any]]()
    for place, reply in enumerate(backlog.replies):
        if isinstance(reply, ClientFailure):
            entries.append({"failure": astuple(reply)})
            continue
        assert isinstance(reply, InMemoryReply)
        key = reply.client, reply.round, reply.kind
        memory, request = undecided.get(key, ({}, Request(reply.round, {}, {}, reply.kind)))
        never = Disconnection(inf, inf, "")
        replies[str(place)] = requests_to_tree(
            [InFlightRequest(reply.client, request, 1, never, 0.0, result=(memory, reply))]
        )
        entries.append({"undecided": key in undecided})
    facts = {"entries": entries, "settled": list(backlog.settled.items()), "uncertain": backlog.uncertain}
    return {"facts": encode_json(facts), "replies": replies}


def load_backlog(tree: Tree, backlog: Backlog, undecided: Undecided) -> None:
    """Fill an empty backlog, and `undecided`, with what `save_backlog` returned."""
    facts = decode_json(leaf(tree, "facts"))
    for place, entry in enumerate(facts["entries"]):
        if "failure" in entry:
            backlog.replies.append(ClientFailure(*entry["failure"]))
            continue
        (arrived,) = requests_from_tree(branch(branch(tree, "replies"), str(place)))
        assert isinstance(arrived.result, tuple)
        memory, reply = arrived.result
        backlog.replies.append(reply)
        if entry["undecided"]:
            undecided[reply.client, reply.round, reply.kind] = memory, arrived.request
    backlog.settled.update({(client, round): accepted for (client, round), accepted in facts["settled"]})
    backlog.uncertain, backlog.restored = facts["uncertain"], True


def encode_json(value: Any) -> Tensor:
    """Return a JSON value as bytes (n,)."""
    return torch.frombuffer(bytearray(json.dumps(value).encode()), dtype=torch.uint8)


def decode_json(content: Tensor) -> Any:
    """Decode a JSON value from the byte tensor that `encode_json` returned."""
    return json.loads(content.numpy().tobytes())
