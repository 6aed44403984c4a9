"""Lets a newcomer continue the share of the data that a lost worker had, so that no sample is repeated or left out."""

from __future__ import annotations

from collections.abc import Mapping

from quorate.programs._rounds.member import Member
from quorate.programs._rounds.messages import Cursor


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
        if member.share is None and member.hello.inherits and member.hello.version < 0:
            vacant = self._list_vacant(member)
            self._offer(member, [self._cursors[each] for each in vacant if each in self._cursors])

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
            if not cursor.is_done:
                return
        # The workers of an earlier server must first say which shares they have.
        if any(
            each.share is None and each.hello.version >= 0 and not each.is_stalled for each in self._present.values()
        ):
            return
        vacant = [self._guess_cursor(each) for each in self._list_vacant(member) if each != cursor.share]
        self._offer(member, [each for each in vacant if each.passes < cursor.passes or not each.is_done])

    def _guess_cursor(self, share: int) -> Cursor:
        """Return a share's cursor; one that was lost with a server is taken to be as far as the slowest other one."""
        if share in self._cursors:
            return self._cursors[share]
        return min(self._cursors.values(), key=_get_progress, default=Cursor(0))._replace(share=share)

    def _is_held(self, share: int, asking: Member) -> bool:
        return any(each.share == share for each in self._list_others(asking))

    def _list_vacant(self, asking: Member) -> list[int]:
        held = {each.share for each in self._list_others(asking)}
        return [each for each in range(self._count) if each not in held]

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
