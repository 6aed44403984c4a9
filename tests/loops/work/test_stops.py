from __future__ import annotations

import linecache
import runpy
import sys
from itertools import islice
from types import SimpleNamespace

import pytest

import quorate
from quorate.loops.source.statements import find_loop
from quorate.loops.work.stops import INDEX, STEPS, LoopSource, Stop, read_loop
from tests.loops.work.stand_ins import run_script


def read_frame(frame, has_index, loop):
    code = find_loop(frame)
    return code and read_loop(frame, code, 0 if has_index else None, loop, counted=100)


def run_loop(body, tmp_path):
    """Return what is read from a loop's source, and the counts at which the loop itself has called `note`."""
    found = []
    noted = []

    def count():
        found.append(read_frame(sys._getframe(1), True, object()))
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


def read_script(text, has_index=True, source=None):
    """Return what is read from a script's loop over `split_work()`, which has no items."""
    found = []
    loop = object()

    def split_work(*_):
        found.append(read_frame(sys._getframe(1), has_index, loop))
        yield from ()

    args = SimpleNamespace(every=12, steps=30, one=1, zero=0, never=-1, none=None, empty=[], rows=[4, 9, 11])
    run_script(text, {"split_work": split_work, "loop": loop, "args": args, "islice": islice, "q": quorate}, source)
    return found[0]


def read_body(*lines):
    return read_script("\n    ".join(["for i in split_work():", *lines]))


def list_stops(source):
    return [(each.counter, each.at, each.period) for each in source.stops]


def test_the_distance_to_a_stop_counts_forwards():
    assert [Stop(INDEX, 7).count_before(count) for count in (4, 7, 8)] == [3, 0, None]
    assert [Stop(INDEX, 7, 10).count_before(count) for count in (4, 7, 8, 25)] == [3, 0, 9, 2]


@pytest.mark.parametrize("comparison", ["<", "<=", ">", ">="])
def test_a_comparison_by_size_stops_where_its_result_changes(comparison):
    for test in (f"i + 3 {comparison} 20", f"20 {comparison} i // 2"):
        results = eval(f"[{test} for i in range(50)]")
        assert list_stops(read_body(f"if {test}: pass")) == [(INDEX, results.index(not results[0]), 0)]


def test_arithmetic_is_solved_for_the_first_count_and_the_period():
    expected = {
        "(3 + i - 5) % args.every == 0": [(2, 12)],
        "(i // 4 + 1) % 5 == 3": [(8, 20)],
        "i // 2 // 3 == 7": [(42, 0)],
        "i // 1 % 1 == 0": [(0, 1)],
        "i % (args.steps / 2) == 0": [(0, 15)],
        "i == args.steps // 4 - 1": [(6, 0)],
        "i == int(args.steps * 0.25) + len(args.rows)": [(10, 0)],
        "i == max(2, min(round(8.6), 50))": [(9, 0)],
        "i in (5, args.every, 'last')": [(5, 0), (12, 0)],
        "i in [5] or i in {6}": [(5, 0), (6, 0)],
        "i in args.rows": [(4, 0), (9, 0), (11, 0)],
        "rank == 0 and not (i % 7 or i % 9)": [(0, 7), (0, 9)],
        "(i % 7 == 2) == flag": [(2, 7)],
        "i == 0.5 * args.steps": [(15, 0)],
        "i == 2.5": [],
        "i % 2.5 == 0": [],
        "i % args.zero == 0": [],
        "i // args.zero == 1": [],
        "i % args.never == 0": [],
        "30 - i == 4": [],
        "i % 10 + 1 == 4": [],
        "i == abs(4)": [],
        "i == len(i)": [],
        "i == (3 if args.zero else 4)": [],
    }
    found = {test: [(each.at, each.period) for each in read_body(f"if {test}: pass").stops] for test in expected}
    assert found == expected


@pytest.mark.parametrize("count", ["loop.steps", "(loop.steps if loop else i)"])
def test_the_clock_may_be_read_before_or_after_the_step(count):
    assert list_stops(read_body(f"if {count} % 10 == 3: pass")) == [(STEPS, 3, 10), (STEPS, 4, 10)]


def test_conditions_are_found_in_all_branches_and_in_assignments():
    source = read_body(
        "due = i == 1",
        "hits += i == 2",
        "log(i == 3)",
        "if i == 4: x = i == 5",
        "elif i == 6: pass",
        "else: x = i == 7",
    )
    assert [each.at for each in source.stops] == [1, 2, 3, 4, 5, 6, 7]


def test_a_count_is_followed_through_assignments():
    source = read_body("step = args.step = i + 1", "step += 2", "if step == 10 or args.step == 20: pass")
    assert list_stops(source) == [(INDEX, 7, 0), (INDEX, 19, 0)]


def test_an_index_that_the_loop_raises_still_follows_the_clock():
    source = read_body("i += 1", "if i == 10: set_rate(i)")
    assert list_stops(source) == [(INDEX, 9, 0)]


@pytest.mark.parametrize("update", ["n += q.iteration_weight()", "n = n + weight", "n += weight if q else 1"])
def test_a_counter_that_adds_the_weight_follows_the_clock(update):
    body = ["weight = q.iteration_weight()", "if n % 10 == 0: pass", update]
    source = read_script("\n    ".join(["n = 3\nfor batch in split_work():", *body]), has_index=False)
    # It is 10 after seven more steps than the clock's 100, or after the iteration with the position 6.
    assert list_stops(source) == [(STEPS, 97, 10), (STEPS, 98, 10), (INDEX, -4, 10), (INDEX, -3, 10)]
    assert list_stops(read_script("n = 3\nfor i in split_work():\n    n += 1\n    if n % 10: pass")) == []


@pytest.mark.parametrize(
    "setting",
    ["args.none", "args.zero > 0", "args.none is not None", "args.one and args.zero", "isinstance('epoch', int)"],
)
def test_a_branch_that_is_turned_off_has_stops_but_no_line_to_warn_of(setting):
    source = read_body(f"if {setting}:", "    if i % 2 or i & 7: pass", f"if {setting} and i % 3: pass")
    assert [(each.period, each.line) for each in source.stops] == [(2, ""), (3, "")]
    assert source.unknown == ()


def test_a_condition_is_unknown_only_if_it_is_on_and_depends_on_the_clock():
    expected = {
        "i % args.none == 0": False,
        "i % args.zero": False,
        "i % args.never == 0": False,
        "i == args.none": False,
        "i in args.empty": False,
        "own * 2 % 7 == 0": False,
        "is_due(own)": False,
        "args.every == 12": False,
        "2 * i % args.one == 0": True,
        "2 * i not in args.rows": True,
        "100 != 2 * i": True,
        "2 * i % 7 < 2": True,
        "i & 7": True,
        "is_due(args, i)": True,
    }
    assert {test: bool(read_body("own += 1", f"if {test}: pass").unknown) for test in expected} == expected


@pytest.mark.parametrize(("setting", "is_unknown"), [(None, False), (0.5, True)])
def test_a_function_that_tests_the_count_only_in_a_branch_that_is_off_is_no_condition(setting, is_unknown):
    source = read_script(f"""
        noise = {setting}
        def is_noisy(count):
            if noise is not None:
                return count * noise > 4
            return False
        for i in split_work():
            if is_noisy(i): pass
    """)
    assert bool(source.unknown) == is_unknown


def test_a_huge_container_is_not_listed():
    source = read_script("many = range(10_001)\nfor i in split_work():\n    if i in many: pass")
    assert source == LoopSource([], unknown=("`i in many` at script.py:3",), is_read=True)


def test_a_count_is_followed_into_methods_closures_and_decorated_functions():
    source = read_script("""
        import functools
        every = 99
        class Saver:
            every = 11
            def save(self, step, offset=2):
                return step % self.every == offset
        def make(every):
            @functools.cache
            @functools.cache
            def log(step):
                return step % every == len(args.rows)
            return log
        saver = Saver()
        log = make(13)
        for i in split_work():
            due = i == 5
            saver.save(i)
            saver.save(i, 4)
            log(step=i + 1, **{})
            print(i)
    """)
    assert list_stops(source) == [(INDEX, 5, 0), (INDEX, 2, 11), (INDEX, 4, 11), (INDEX, 2, 13)]


def test_a_count_is_followed_into_partial_functions_plain_decorators_lambdas_and_callable_objects():
    source = read_script("""
        import functools
        def timed(function):
            def wrapper(*values, **named):
                return function(*values, **named)
            return wrapper
        @timed
        def save(every, step):
            return step % every == 0
        class Log:
            def __call__(self, step):
                return step % 9 == 0
        early = functools.partial(save, 7)
        log = Log()
        is_due = lambda step: step % 11 == 0
        for i in split_work():
            early(i), save(8, step=i), log(i), is_due(i)
    """)
    assert [each.period for each in source.stops] == [7, 8, 9, 11]


@pytest.mark.parametrize("edited", ["for i in split_work():\n    if i % 8: pass", "for i in split_work():\n    log(i)"])
def test_a_file_that_was_edited_after_its_start_is_not_read(edited):
    running = "for i in split_work():\n    if i % 7: pass"
    assert read_script(running, source=edited) is None
    assert list_stops(read_script(running, source=running + "  # a comment\nprint()")) == [(INDEX, 0, 7)]


def test_a_count_is_followed_through_five_calls():
    source = read_script("""
        def descend(step):
            if step == 10 or step & 1:
                descend(step + 1)
        for i in split_work():
            descend(i)
    """)
    assert [each.at for each in source.stops] == [10, 9, 8, 7, 6]
    assert source.unknown == ("`step & 1` at script.py:2",) * 5


@pytest.mark.parametrize(
    ("header", "has_index", "counters"),
    [
        ("a, b in split_work(enumerate([]))", True, {1: INDEX}),
        ("a, b in split_work()", False, {}),
        ("a, b in enumerate(split_work())", True, {2: INDEX}),
        ("a, (b, c) in iter(enumerate(split_work()))", True, {2: INDEX}),
        ("a in enumerate(split_work())", False, {}),
    ],
)
def test_enumerate_follows_the_clock_only_within_split_work(header, has_index, counters):
    source = read_script(f"for {header}:\n    if a == 1 or b == 2 or c == 3: pass", has_index)
    assert {each.at: each.counter for each in source.stops} == counters


def test_only_a_limit_around_the_pass_is_named():
    for header in ("islice(split_work(), 5)", "zip(range(5), split_work())"):
        assert read_script(f"for i in {header}: pass").limit == f"`{header}` at script.py:1"
    assert read_script("for i in split_work(islice([], 5)): pass").limit == ""


def test_the_running_loop_is_read_with_its_local_variables_and_its_own_function():
    source = read_script("""
        every = 99
        def main():
            def train(every):
                for epoch in range(1):
                    for i in split_work(
                    ):
                        total += i % every == 0
                    for i in (): i == 3
            train(7)
        main()
    """)
    assert list_stops(source) == [(INDEX, 0, 7)]


def test_a_source_that_is_no_python_is_unknown():
    assert read_script("for i in split_work(): pass", source="%time") is None


def test_a_count_in_a_global_variable_is_followed_into_the_functions_that_read_it():
    source = read_script("""
        def log():
            return step % args.every == 0
        def other(step):
            return step % 5 == 0
        for step in split_work():
            log()
    """)
    assert list_stops(source) == [(INDEX, 0, 12)]


def test_a_count_in_an_attribute_is_followed_into_callbacks(monkeypatch):
    # The other tests' modules would count as the script's.
    monkeypatch.setattr("quorate.loops.source.count_readers._list_script_modules", dict)
    source = read_script("""
        class Trainer:
            every = 7
            def run(self, callbacks):
                for self.count in split_work():
                    self.count += 1
                    if self.count % (2 * self.every) == 0: pass
                    for each in callbacks: each(self)
        def save(trainer):
            if trainer.count % trainer.every == 0: pass
        Trainer().run([save])
    """)
    assert list_stops(source) == [(INDEX, -1, 14), (INDEX, 0, 7), (INDEX, -1, 7)]
