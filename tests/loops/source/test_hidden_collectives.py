"""Finding the functions that may make a collective call in a later iteration."""

from __future__ import annotations

import sys
from types import ModuleType, SimpleNamespace

import pytest
import torch.distributed as dist

from quorate.loops.source import hidden_collectives
from quorate.loops.source.hidden_collectives import CallWatch
from tests.loops.work.stand_ins import run_script

SCRIPT = """
    import functools
    def direct(): return due and dist.all_reduce(0)
    def indirect(): return due and (recursive(), Base(), direct())
    def recursive(): return due and recursive()
    def by_module(): return due and utils.synchronize()
    def by_argument(fabric=None): return due and fabric.gather(0)
    def by_library(): return due and library_function()
    def other_reduce(): return due and functools.reduce(max, [])
    def only_rank(barrier=None): return due and dist.get_rank()
    def enclose(accelerator): return lambda: due and accelerator.reduce(0)
    class Base:
        @staticmethod
        def flush(): dist.barrier()
    class Meter(Base):
        def update(self): return due and self.flush()
"""


@pytest.fixture
def script(monkeypatch):
    script = ModuleType("script")
    utils = ModuleType("utils")
    run_script("def synchronize(): wait()\ndef wait(): dist.barrier()", vars(utils))
    vars(script).update(__file__="script.py", due=False, utils=utils, library_function=dist.all_gather_object)
    run_script(SCRIPT, vars(script))
    system = SimpleNamespace(modules={"script": script, "blocked": None}, getprofile=sys.getprofile)
    monkeypatch.setattr(hidden_collectives, "sys", system)
    return script


def find_suspect(*functions):
    watch = CallWatch()
    watch.start()
    try:
        for each in functions:
            each()
    finally:
        watch.stop()
    return watch.find_suspect()


def test_a_function_from_which_a_collective_call_can_be_reached_is_named(script):
    closure = script.enclose(None)
    for each in (script.direct, script.indirect, script.by_module, script.by_argument, closure, script.Meter().update):
        assert find_suspect(script.recursive, each) == each.__qualname__


def test_similar_names_and_the_code_of_libraries_are_not_suspected(script):
    assert find_suspect(script.recursive, script.by_library, script.other_reduce, script.only_rank) == ""


def test_calls_after_the_recording_do_not_count(script):
    watch = CallWatch()
    watch.start()
    watch.stop()
    script.direct()
    assert watch.find_suspect() == ""


def test_the_scripts_own_profiler_is_left_running():
    def profile(*_):
        pass

    watch = CallWatch()
    watch.start()
    watch.stop()
    sys.setprofile(profile)
    try:
        watch.start()
        watch.stop()
        assert sys.getprofile() is profile
    finally:
        sys.setprofile(None)


@pytest.mark.parametrize("name", ["all_gather_single", "reduce_scatter_tensor", "all_to_all", "scatter_object_list"])
def test_all_collective_calls_of_pytorch_are_known(script, name):
    run_script(f"def log(): return due and dist.{name}()", vars(script))
    assert find_suspect(script.log) == "log" * hasattr(dist, name)
