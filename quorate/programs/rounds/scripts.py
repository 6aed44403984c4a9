"""What the server learns about its workers' scripts, and tells other workers."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from pydantic import BaseModel

from quorate.programs.rounds.messages import Cursor, Schedule

_REMEMBERED = 1000  # checksums of generators, samplers and batches
_LOYALTY = 1.1  # each change of the source may lose or repeat a call of a scheduler that counts epochs


class Scripts(BaseModel):
    """What a newcomer needs to continue the run, and how each process has begun.

    Args:
        sources: The last schedule of each worker that the run follows; 2 f + 1 of them, where f may lie.
        checksums: Those of generators, samplers and first batches, each with the first process that had it.
        cursors: Those of the shares of the data.
        scale: The median `Scale` of the workers' optimizers.
    """

    schedule: Schedule | None = None
    sources: dict[int, Schedule] = {}
    checksums: dict[str, int] = {}
    cursors: dict[int, Cursor] = {}
    scale: float | None = None

    @property
    def clock(self) -> int:
        """See `Schedule`."""
        return 0 if self.schedule is None else self.schedule.clock

    def is_repeated(self, name: str, checksum: int, process: int) -> bool:
        """Note a process's "generator", "samplers" or "batch"; return whether another one has begun with the same."""
        if not checksum:
            return False
        first = self.checksums.setdefault(f"{name} {checksum}", process)
        if len(self.checksums) > _REMEMBERED:
            self.checksums.popitem()
        return first != process

    def begin_schedule(self, worker: int, schedule: Schedule) -> None:
        """Follow the schedule that has come with a worker's model."""
        self.schedule = schedule.model_copy(update={"sources": schedule.sources or (worker,)})
        self.sources = dict.fromkeys(self.schedule.sources, schedule)

    def outdate_schedule(self) -> None:
        """Note that an operator has changed the run, so that new workers may have other schedulers or rates."""
        if self.schedule is not None:
            self.schedule = self.schedule.model_copy(update={"sources": (), "is_outdated": True})
        if self.schedule is None or not self.schedule.is_by_hand:
            self.sources = {}

    def add_schedules(self, new: Mapping[int, Schedule], present: Collection[int], step: int, liars: int) -> None:
        """Choose the run's schedule after the round at a step, given those in the workers' updates.

        The sources are the workers that skip the fewest steps. Rates that are set by hand follow the scripts that have
        come furthest, also if these are gone.
        """
        is_by_hand = sum(each.is_by_hand for each in new.values()) > liars
        is_by_hand |= self.schedule is not None and self.schedule.is_by_hand
        known = {worker: each for worker, each in self.sources.items() if worker in present or is_by_hand}
        for worker, schedule in new.items():
            if worker not in known or not is_by_hand or schedule.made >= known[worker].made:
                known[worker] = schedule

        def rank(worker: int) -> tuple[float, int]:
            made, origin = known[worker].made + 1, known[worker].origin
            score = made if is_by_hand else min(1.0, made / max(1, step - origin))
            return -score * (_LOYALTY if worker in self.sources and worker in present else 1), worker

        chosen = sorted(known, key=rank)[: 2 * liars + 1]
        if len(chosen) > 2 * liars:
            self.sources = {worker: known[worker] for worker in sorted(chosen)}
            combined = _combine(list(self.sources.values()), liars)
            self.schedule = combined.model_copy(update={"sources": tuple(self.sources), "is_by_hand": is_by_hand})


def _combine(schedules: Sequence[Schedule], liars: int) -> Schedule:
    """Return the median of each number that more schedules have than may lie."""

    def choose[Number: (int, float, int | float)](values: Iterable[Number]) -> Number:
        return sorted(values)[liars]

    def choose_each(rows: Sequence[Sequence[float]]) -> tuple[float, ...]:
        length = choose(map(len, rows))
        return tuple(choose(row[place] for row in rows if place < len(row)) for place in range(length))

    tables = [each.numbers for each in schedules]
    found = {name: [each[name] for each in tables if name in each] for table in tables for name in table}
    return Schedule(
        step=choose(each.step for each in schedules),
        is_computed=choose(each.is_computed for each in schedules) > 0,
        clock=choose(each.clock for each in schedules),
        made=choose(each.made for each in schedules),
        processes=choose(each.processes for each in schedules),
        rates=choose_each([each.rates for each in schedules]),
        numbers={name: choose(values) for name, values in found.items() if len(values) > liars},
        calls=choose_each([each.calls for each in schedules]),
    )
