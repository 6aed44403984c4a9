"""Before it takes part, each client compares its data with a description of the server's test data.

This catches different encodings, units and columns before the first round. A client reports only which columns differ.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from quorate.core.errors import DataError
from quorate.core.release_rules import ReleaseRules
from quorate.core.warning_kinds import DataLimit
from quorate.engines.grpc.admission import columns_problem
from quorate.engines.grpc.connection import OtherRules, read_message
from quorate.engines.grpc.protocol import COMPARES, Compared, DataDescription, Hello, Refusal, RunRules, Welcome
from quorate.engines.grpc.sessions import SessionRules
from quorate.engines.grpc.stream import ClientStream
from quorate.network.frames import MessageHeader, frame
from quorate.tasks.data.description import Description, Difference

Compare = Callable[[Description], Sequence[Difference]]
"""A function that returns how a client's data differ from a given data description."""
_ALLOW = "; if the data are correct, set `compare_data = false` in [federation] of this client's recipe"


async def request_comparison(stream: ClientStream, hello: Hello, rules: SessionRules) -> Compared | None:
    """Ask a client to compare its data with the server's, and return its reply; None if it has disconnected."""
    if rules.data is None or COMPARES not in hello.facts:
        problem = columns_problem(hello, rules.fingerprints)
        return Compared(why=problem or "", ends=problem is not None)
    stream.send(DataDescription(data=rules.data))
    reply = await stream.expect(Compared, rules.settings.stall)
    return reply if isinstance(reply, Compared) else None


async def await_welcome(call: Any, compare: Compare, log: Callable[[str], None], seconds: float) -> MessageHeader:
    """Return the server's `Welcome` or `Refusal`, after comparing the client's data if the server asks for that.

    Args:
        call: the gRPC stream to the server.
        log: callback for each difference that does not prevent training a shared model.
        seconds: timeout for each message from the server.

    Raises:
        DataError: if the data can't be used for a common model; the server is informed.
        OtherRules: if the run follows other rules than this client.
    """
    expected = (Welcome, Refusal)
    header, _ = await read_message(call, (*expected, RunRules, DataDescription), seconds)
    if isinstance(header, RunRules):
        raise OtherRules(ReleaseRules.from_names(header.names))
    if not isinstance(header, DataDescription):
        return header
    found = compare(header.data)
    await call.write(frame(comparison_reply(found)))
    reply, _ = await read_message(call, expected, seconds)
    report_differences(found, "the server's", log)
    return reply


def comparison_reply(found: Sequence[Difference]) -> Compared:
    """Build the reply that tells the server which differences were found, without revealing data values."""
    wrong = [each for each in found if each.how != "odd"]
    return Compared(why="; ".join(each.public for each in wrong or found)[:2000], ends=bool(wrong))


def report_differences(found: Sequence[Difference], whose: str, log: Callable[[str], None]) -> None:
    """Log minor differences between this client's data and the reference data, and raise on serious ones.

    Args:
        whose: owner of the reference data, as it appears in messages, such as "the server's".

    Raises:
        DataError: if the data can't be used for a common model.
    """
    wrong = [each for each in found if each.how != "odd"]
    if wrong:
        problems = "; ".join(each.problem for each in wrong)
        hint = "; ".join(dict.fromkeys(each.hint for each in wrong)) + (_ALLOW if wrong[0].how != "impossible" else "")
        raise DataError(f"this client's data don't fit {whose}: {problems}", hint)
    for each in found:
        log(
            DataLimit(
                f"this client's data may not fit {whose}: {each.problem}; {each.hint}, unless the data are correct"
            )
        )
