"""Counts what has happened in many cases, so that a test of refusals alone can't pass unnoticed."""

from collections import Counter, defaultdict

_COLUMNS = ("cases", "offers", "trained", "refused", "failed", "updates", "noisy", "counts", "evaluations")


class Summary:
    """Numbers by task, and the seeds of each kind of hole.

    An offer has "trained" if an update has left the site, else it was "refused" or has "failed" after it began. "noisy"
    are updates under a limit of epsilon.
    """

    def __init__(self):
        self.tasks, self.seeds = defaultdict(Counter), defaultdict(list)

    def add(self, case, outcomes, holes):
        numbers = self.tasks[case.folder.task]
        numbers["cases"] += 1
        for outcome in outcomes:
            updates = sum(each.header.what == "train" and not each.counts for each in outcome.replies)
            is_refused = outcome.messages[-1][1]["state"] == "refused"
            numbers.update(["offers", "trained" if updates else "refused" if is_refused else "failed"])
            numbers["updates"] += updates
            numbers["noisy"] += updates * ("epsilon_total" in case.rules or "epsilon_year" in case.rules)
            numbers["counts"] += sum(each.counts for each in outcome.replies)
            numbers["evaluations"] += sum("value" in each.header.numbers for each in outcome.replies)
        for kind in {each.kind for each in holes}:
            self.seeds[kind].append(case.seed)

    @property
    def total(self):
        return sum(self.tasks.values(), Counter())

    def __str__(self):
        rows = {"": dict(zip(_COLUMNS, _COLUMNS, strict=True)), **dict(sorted(self.tasks.items())), "all": self.total}
        lines = [f"{name:20}" + "".join(f"{row[each]:>12}" for each in _COLUMNS) for name, row in rows.items()]
        lines += [f"{len(seeds)} x {kind}: seeds {seeds[:20]}" for kind, seeds in sorted(self.seeds.items())]
        return "\n".join(lines)
