"""The first message on a worker's stream, and the refusals with which a server may answer it."""

from __future__ import annotations

from quorate.core.errors import RunError
from quorate.core.terminal import escape_line
from quorate.core.version import VERSION
from quorate.engines.grpc import protocol
from quorate.engines.grpc.connection import ServerUnreachable
from quorate.loops.federation.wire import Rejected
from quorate.network.frames import MessageHeader

NO_RECIPES = "this server serves scripts that call `quorate.distributed`, and has no recipe"
_OWN_LOOP = "own loop"  # the key of a greeting's configuration that tells a worker from the client of a recipe


def make_greeting() -> protocol.Hello:
    """Return a worker's first message."""
    return protocol.make_hello({}, {_OWN_LOOP: ""})


def make_refusal(greeting: protocol.Greeting, why: str) -> Rejected | protocol.Refusal:
    """Return a final refusal, in the form that the sender of a greeting shows to its user."""
    if _OWN_LOOP in greeting.configuration:
        return Rejected(why=why[:500], is_final=True)
    return protocol.Refusal(why=why, final=True)


def find_greeting_problem(greeting: protocol.Greeting) -> str | None:
    """Return why a server of loops refuses a greeting; None for a worker of its protocol."""
    problem = protocol.find_protocol_problem(greeting.protocol, greeting.configuration.get(protocol.RELEASE))
    if problem is None and _OWN_LOOP not in greeting.configuration:
        return NO_RECIPES
    return problem


def raise_if_refused(message: MessageHeader, name: str) -> None:
    """Raise `RunError` for a final refusal of the worker with a name, and `ServerUnreachable` for any other."""
    if isinstance(message, Rejected) and message.is_final:
        raise RunError(f"the server refuses `{name}`: {escape_line(message.why)}", escape_line(message.hint) or None)
    if isinstance(message, protocol.Refusal) and message.final:  # the server has not taken it for a worker
        raise RunError(
            f"the server refuses `{name}`, which runs quorate {VERSION}: the server runs quorate 0.9 or earlier, or"
            f" serves a recipe ({escape_line(message.why)})",
            "install the same version on all machines, and repeat the same commands; `quorate federation serve` must"
            " have no recipe",
        )
    if isinstance(message, Rejected | protocol.Refusal):
        raise ServerUnreachable(escape_line(message.why))
