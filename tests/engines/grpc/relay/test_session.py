from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.engines.grpc.relay.protocol import Acknowledgement
from quorate.engines.grpc.relay.session import Session
from quorate.network.frames import MalformedMessage, unframe


class Line:
    """A stream from one session to another that may fail with messages on their way."""

    def __init__(self):
        self.queue = []

    def move(self, receiver, sender, received, count):
        for data in [self.queue.pop(0) for _ in range(min(count, len(self.queue)))]:
            if data[:1] == b"m":
                receiver.count_received(len(data))
                received.append(data)
            else:
                header, _ = unframe(data, (Acknowledgement,))
                receiver.acknowledge(header.received)


@pytest.mark.integration
@given(st.lists(st.tuples(st.sampled_from(["send", "move", "fail"]), st.integers(1, 60)), max_size=60))
def test_all_messages_arrive_once_and_in_order_whenever_the_stream_fails(acts):
    here, there, sent, received = Session(), Session(), [], []

    def connected():
        out, back = Line(), Line()
        before = here.received, there.received
        here.connect(out.queue.append, before[1])
        there.connect(back.queue.append, before[0])
        return out, back

    out, back = connected()
    for act, count in acts:
        if act == "send":
            new = [b"m%d" % (len(sent) + number) for number in range(count)]
            sent += new
            for data in new:
                here.send(data)
        elif act == "move":
            out.move(there, here, received, count)
            back.move(here, there, [], count)
        else:
            here.disconnect()
            there.disconnect()
            out, back = connected()
    out.move(there, here, received, len(sent))
    assert received == sent
    there.count_received(0, last=True)


def test_acknowledged_messages_are_not_resent():
    written, session = [], Session()
    session.send(b"one")
    session.connect(written.append, 0)
    session.send(b"two")
    assert written == [b"one", b"two"]
    session.acknowledge(2)
    assert session.delivered
    session.connect(written.append, 2)
    assert len(written) == 2


@pytest.mark.parametrize("received", [0, 4])
def test_impossible_acknowledgements_are_refused(received):
    session = Session()
    for _ in range(3):
        session.send(b"m")
    session.acknowledge(1)
    with pytest.raises(MalformedMessage, match=f"an acknowledgement of {received} messages"):
        session.acknowledge(received)
