"""Lets a newcomer continue the share of the data that a lost worker had, so that no sample is repeated or left out."""

from __future__ import annotations

from collections.abc import Mapping

from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import Cursor


class Shares:
    """Gives each share to one present worker at most.

    Args:
        count: The number of shares.
        cursors: The run's, which are changed in place.
    """

    def __init__(self, count: int, cursors: dict[int, Cursor], present: Mapping[int, Member]) -> None:
        self._count = count
        self._cursors = cursors
        self._present = present

    def welcome(self, member: Member) -> None:
        """Offer a new process the vacant share that is furthest behind."""
        if member.share is None and member.hello.version < 0:
            self._offer(member, self._list_vacant(member))

    def follow(self, member: Member, cursor: Cursor) -> None:
        """Take a worker's cursor, and offer it a vacant share if it has none, or has finished its own."""
        if member.offer is not None and member.offer.share != cursor.share:
            return
        member.offer = None
        member.share = cursor.share
        if cursor.share < self._count:
            if self._is_held(cursor.share, member):  # it was given away while this worker was absent
                self._offer(member, [Cursor(self._count)])
                return
            self._cursors[cursor.share] = max(cursor, self._cursors.get(cursor.share, cursor))
        if len(self._cursors) < self._count:
            self._guess_missing()
        if cursor.is_done or cursor.share >= self._count:
            vacant = [each for each in self._list_vacant(member) if each.share != cursor.share]
            self._offer(member, [each for each in vacant if each.passes < cursor.passes or not each.is_done])

    def _guess_missing(self) -> None:
        """Add the shares that no worker has reported. One that was lost with a server is as far as the slowest."""
        if all(each.share is not None or each.is_stalled for each in self._present.values()):
            is_continued = not all(each.is_fresh for each in self._present.values())
            known = self._cursors.values() if is_continued else ()
            slowest = min(known, key=_get_progress, default=Cursor(0))
            for share in range(self._count):
                self._cursors.setdefault(share, slowest._replace(share=share))

    def _is_held(self, share: int, asking: Member) -> bool:
        return any(each.share == share for each in self._list_others(asking))

    def _list_vacant(self, asking: Member) -> list[Cursor]:
        held = {each.share for each in self._list_others(asking)}
        return [each for share, each in sorted(self._cursors.items()) if share not in held]

    def _list_others(self, asking: Member) -> list[Member]:
        return [
            each for each in self._present.values() if each is not asking and not (each.is_stalled or each.has_ended)
        ]

    def _offer(self, member: Member, cursors: list[Cursor]) -> None:
        if cursors:
            member.offer = min(cursors, key=_get_progress)
            member.share = member.offer.share


def _get_progress(cursor: Cursor) -> tuple[int, int]:
    return cursor.passes, cursor.taken
