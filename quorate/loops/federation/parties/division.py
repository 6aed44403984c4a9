"""How the server of "auto" judges divided steps: which bits their gradients get, and whether they save any time.

It sends no probes. A step's time beyond the slowest worker's own is the exchange. All of that is taken to grow with the
length of the messages, though some is latency. So further bits never cost more than their forecast.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from statistics import median
from typing import NamedTuple

from quorate.exchange.coded.buckets import BITS, LEAST_BITS
from quorate.programs.rounds.messages import Term

_FREE = 0.03  # the share of a step's own time that further bits may cost; bits that are in use may cost twice that
_UNTIMED = 2  # first steps of a roll, which include a round
_FEWEST, _KEPT = 3, 64  # timed steps
_CHOSEN_EVERY = 8  # steps
_MOST_LOST = 4  # steps of one machine, by which the timed steps may fall behind it


class _Timed(NamedTuple):
    """The seconds of a step, those that its slowest worker has computed, and those of the fastest machine alone."""

    seconds: float
    own: float
    alone: float


class DivisionWatch:
    """Follows the steps of one roll.

    Args:
        bits: Those of its gradients, if they are coded.
        may_choose: Whether the next roll may have other bits.
    """

    def __init__(self, bits: int, may_choose: bool) -> None:
        self.bits = bits
        """Those that the gradients should have."""
        self._may_choose = may_choose
        self._timed: deque[_Timed] = deque(maxlen=_KEPT)
        self._steps = 0
        self._last = (-1, 0.0)  # a step of the run, and the time of its first sum
        self.obstacle = ""
        """Why the workers must take whole steps instead."""
        self.lost_time = ""
        """A comparison of the times, if one machine is faster. The workers then make the roll's steps alone."""

    def add(self, terms: Collection[Term], now: float) -> None:
        """Take the terms of a sum."""
        step = max(each.step for each in terms)
        last_step, began = self._last
        if step == last_step:
            return
        self._last = (step, now)
        self._steps += 1
        if not any(each.divides for each in terms):
            self.obstacle = "the script's steps can't be divided"
        alone = [each.whole_seconds for each in terms if each.whole_seconds]
        if self._steps <= _UNTIMED or self.lost_time or len(alone) < 2:  # a single worker may be the first of many
            return
        self._timed.append(_Timed(now - began, max(each.step_seconds for each in terms), min(alone)))
        if len(self._timed) >= _FEWEST:
            self._judge(_Timed(*map(median, zip(*self._timed, strict=True))))

    def _judge(self, usual: _Timed) -> None:
        has_fewer_bits = self._may_choose and self.bits > LEAST_BITS
        is_slower = (usual.seconds - usual.alone) * len(self._timed) > _MOST_LOST * usual.alone
        if is_slower and not has_fewer_bits:
            self.lost_time = f"a divided step takes {usual.seconds:.3g} s, and one machine's {usual.alone:.3g} s"
        elif self._may_choose and (is_slower or self._steps % _CHOSEN_EVERY == 0):
            self.bits = LEAST_BITS if is_slower else self._choose_bits(usual)

    def _choose_bits(self, usual: _Timed) -> int:
        """Return the most bits that cost no noticeable time."""
        seconds_of_bit = max(0.0, usual.seconds - usual.own) / self.bits
        chosen = LEAST_BITS
        for bits in BITS:
            share = 2 * _FREE if bits == self.bits else _FREE
            if (bits - LEAST_BITS) * seconds_of_bit <= share * usual.own:
                chosen = bits
        return chosen
