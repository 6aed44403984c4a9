"""Gives each simulated worker its own tensors, as a process has them, for programs that may write in place."""

from __future__ import annotations

from typing import Any

from quorate.core.messages import Message
from quorate.core.node import GatheredMessages
from quorate.engines.simulator.aliasing_checks import AliasingChecker, _clones
from quorate.engines.simulator.event_loop import Future


class Isolation(AliasingChecker):
    """Copies states and messages where the checker does, but allows writes to the copies."""

    def track_received(self, rank: int, source: str, message: Message) -> Message:
        return _clones(message)

    def _track_gathered(self, rank: int, gathered: GatheredMessages) -> list[Message]:
        return [_clones(message) for message in gathered]

    def track_inputs(self, rank: int, future: Future[Any], given: Any) -> None:
        """Watch nothing."""

    def copy_for_collective(self, rank: int, future: Future[Any], given: Any) -> Any:
        return given

    def copy_result(self, rank: int, future: Future[Any], result: Any) -> Any:
        return result
