"""Lets a test's script spend its pretended time, and record its batches, only in the iterations that are computed."""

from quorate.loops.work.work import OPEN


def is_computed():
    """Return False in an iteration that `split_work` repeats from memory."""
    return all(each.passes is None or each.passes.divider.repeats.role.is_real for each in OPEN.get())
