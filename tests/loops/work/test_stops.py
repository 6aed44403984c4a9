from __future__ import annotations

import linecache
import runpy
import sys

import pytest

from quorate.loops._work.stops import INDEX, OWN, read_loop


def run_loop(body, tmp_path):
    """Return what is read from a loop's source, and the counts at which the loop itself has called `note`."""
    found = []
    noted = []

    def count():
        found.append(read_loop(sys._getframe(1), has_index=True, loop=object()))
        yield from range(100)

    (tmp_path / "loop.py").write_text("for i in count():\n    " + "\n    ".join(body))
    linecache.checkcache(str(tmp_path / "loop.py"))
    names = {"count": count, "note": noted.append, "own": 0, "total": 0, "some": range(0, 99, 13), "config": {"n": 7}}
    runpy.run_path(str(tmp_path / "loop.py"), names | {"save": save_at_times})
    return found[0], noted


@pytest.mark.parametrize(
    "body",
    [
        ["if i % 20 == 19: note(i)"],
        ["if not (i + 1) % (2 * config['n']): note(i)"],
        ["if i in some: note(i)"],
        ["due = i % 11", "if due == 0: note(i)"],
        ["step = (i + 1) // 4", "if step % 6 == 0 and (i & 3) == 3: note(i)"],
    ],
)
def test_the_stops_are_the_counts_at_which_a_condition_holds(body, tmp_path):
    source, noted = run_loop(body, tmp_path)
    assert {each.counter for each in source.stops} == {INDEX}
    assert [count for count in range(100) if any(each.count_before(count) == 0 for each in source.stops)] == noted


@pytest.mark.parametrize(
    ("test", "is_unknown"),
    [
        ("i * 32 % 1000 == 0", True),
        ("i & i - 1 == 0", True),
        ("i % config.get('n') == 0", True),
        ("i % period == 0", True),
        ("seen % 3200 == 0", True),
        ("i * 32 == 3200", True),
        ("i == some[0]", True),
        ("bool(note(i))", False),
        ("min(i, 20) > 10", False),
        ("i % 10 == 0", False),
        ("total and i % total == 0", False),
        ("i * 32 > 1000", False),
    ],
)
def test_a_condition_that_can_not_be_followed_is_named(test, is_unknown, tmp_path):
    source, _ = run_loop(["seen = i * 32; period = config.get('n')", f"if {test}: note(i)"], tmp_path)
    assert source.unknown == (f"`{test}` at loop.py:3",) * is_unknown


def save_at_times(step):
    if step * 32 % 1000 == 0:
        pass


def test_such_a_condition_is_also_named_within_a_function(tmp_path):
    (line,) = run_loop(["save(i)"], tmp_path)[0].unknown
    assert line.startswith("`step * 32 % 1000 == 0` at test_stops.py")


@pytest.mark.parametrize(
    ("line", "divides"),
    [
        ("accumulation //= world_size", True),
        ("batch_size = int(64 / world_size)", True),
        ("eval_batch_size = 64 // world_size", False),
        ("total /= world_size", False),
        ("accumulation //= 2", False),
    ],
)
def test_a_batch_that_the_processes_divide_is_named(line, divides, tmp_path):
    source, _ = run_loop(["world_size = accumulation = 8", line], tmp_path)
    assert source.divided_batch == f"`{line}` at loop.py:3" * divides


def test_own_counters_and_means_over_an_interval_are_found(tmp_path):
    source, _ = run_loop(["own = own + 1", "if own % 20 == 0: note(own)"], tmp_path)
    assert [each.counter for each in source.stops] == [OWN]
    assert source.has_own_counter
    source, _ = run_loop(["own += 1", "total += i", "if i % 9 == 0 and own > 5: note(total / 9); total = 0"], tmp_path)
    assert source.wrong_mean == "`total / 9` at loop.py:4"
    assert not source.has_own_counter
