from __future__ import annotations

import pytest
import torch

from quorate.engines.grpc.relay.members import Member
from quorate.engines.grpc.relay.protocol import WINDOW, Credit, Envelope, Part, window_cost
from quorate.engines.grpc.relay.router import Router
from quorate.engines.trace import Trace
from quorate.network.frames import MalformedMessage, Spec, frame
from quorate.network.serialization import message_specs

CHUNK = 1 << 12
SPEC = message_specs({"message": (torch.zeros(3), torch.zeros(1, dtype=torch.int64))})[0]


def routed(*messages):
    """Pass messages of client 0 on; return the router, the clients and the trace."""
    members, trace = [Member(number, 0.0) for number in range(3)], Trace(3)
    router = Router(members, trace, CHUNK, lambda: 0.0)
    for src, header, content in messages:
        router.relay(src, header, memoryview(content), frame(header, content))
    return router, members, trace


def test_messages_reach_their_receiver_unchanged_and_are_counted():
    header = Envelope(src=0, dst=2, tag=1, tensors=SPEC)
    _, members, trace = routed((0, header, b"1234"))
    assert [list(member.session._kept) for member in members] == [[], [], [frame(header, b"1234")]]
    assert (trace.sent_bytes, trace.received_bytes) == ([20, 0, 0], [0, 0, 20])


def test_the_server_holds_no_more_than_a_sender_has_credit_for():
    content = bytes(CHUNK)
    part = (0, Part(src=0, dst=1), content)
    fitting = WINDOW * CHUNK // window_cost(content)
    credit = (1, Credit(src=1, dst=0, bytes=window_cost(content)), b"")
    routed(*[part] * fitting, credit, part)
    with pytest.raises(MalformedMessage, match="more data than it had credit for"):
        routed(*[part] * (fitting + 1))
    with pytest.raises(MalformedMessage, match="more data than it had credit for"):
        routed(credit)


@pytest.mark.parametrize(("src", "dst"), [(1, 2), (0, 0), (0, 3)])
def test_a_wrong_address_is_refused(src, dst):
    with pytest.raises(MalformedMessage, match="a wrong address"):
        routed((0, Part(src=src, dst=dst), b""))


def test_a_long_header_is_refused():
    header, members = Part(src=0, dst=1), [Member(number, 0.0) for number in range(3)]
    data = frame(header) + b" " * (1 << 15)
    with pytest.raises(MalformedMessage, match="a header of"):
        Router(members, Trace(3), CHUNK, lambda: 0.0).relay(0, header, memoryview(b""), data)


@pytest.mark.parametrize("tensors", [(("float31", (1,)),), (("float32", ((1 << 52), 1 << 52)),)])
def test_impossible_tensors_are_refused(tensors):
    spec = Spec(name="message", ragged=False, tensors=tensors)
    with pytest.raises(MalformedMessage, match="declares invalid tensors"):
        routed((0, Envelope(src=0, dst=1, tag=1, tensors=spec), b""))
