"""Each client compares its data with a description of the server's test data, before it takes part.

So other codes, units and columns are noticed before the first round. A client reports only which columns differ.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from quorate.core.errors import DataError
from quorate.core.log import Problem
from quorate.engines.grpc.admission import columns_problem
from quorate.engines.grpc.connection import read_message
from quorate.engines.grpc.protocol import COMPARES, Compared, DataDescription, Hello, Refusal, Welcome
from quorate.engines.grpc.sessions import SessionRules
from quorate.engines.grpc.stream import ClientStream
from quorate.network.frames import MessageHeader, frame
from quorate.tasks.data.description import Description, Difference

Compare = Callable[[Description], Sequence[Difference]]
"""Returns how a client's data differ from others."""
_ALLOW = "; if they are right, `compare_data = false` in [federation] of this client's recipe"


async def compared(stream: ClientStream, hello: Hello, rules: SessionRules) -> Compared | None:
    """Let a client compare its data with the server's, and return its reply; None if it has disconnected."""
    if rules.data is None or COMPARES not in hello.facts:
        problem = columns_problem(hello, rules.fingerprints)
        return Compared(why=problem or "", ends=problem is not None)
    stream.send(DataDescription(data=rules.data))
    reply = await stream.expect(Compared, rules.settings.stall)
    return reply if isinstance(reply, Compared) else None


async def first_message(call: Any, compare: Compare, log: Callable[[str], None], seconds: float) -> MessageHeader:
    """Compare a client's data if the server asks for it, and return the server's `Welcome`, or its refusal.

    Args:
        call: the stream.
        log: is called with each difference that does not prevent a common model.
        seconds: that the server has for a message.

    Raises:
        DataError: if the data can't be used for a common model; the server is informed.
    """
    expected = (Welcome, Refusal)
    header, _ = await read_message(call, (*expected, DataDescription), seconds)
    if not isinstance(header, DataDescription):
        return header
    found = compare(header.data)
    await call.write(frame(reply_of(found)))
    reply, _ = await read_message(call, expected, seconds)
    report(found, "the server's", log)
    return reply


def reply_of(found: Sequence[Difference]) -> Compared:
    """Return what the server learns of a client's comparison: no value."""
    wrong = [each for each in found if each.how != "odd"]
    return Compared(why="; ".join(each.public for each in wrong or found)[:2000], ends=bool(wrong))


def report(found: Sequence[Difference], whose: str, log: Callable[[str], None]) -> None:
    """Tell a client's owner how its data differ.

    Args:
        whose: are the others: "the server's".

    Raises:
        DataError: if the data can't be used for a common model.
    """
    wrong = [each for each in found if each.how != "odd"]
    if wrong:
        problems = "; ".join(each.problem for each in wrong)
        hint = "; ".join(dict.fromkeys(each.hint for each in wrong)) + (_ALLOW if wrong[0].how == "unlikely" else "")
        raise DataError(f"this client's data don't fit {whose}: {problems}", hint)
    for each in found:
        log(Problem(f"this client's data may not fit {whose}: {each.problem}; {each.hint}, unless they are right"))
