from __future__ import annotations

import subprocess
import sys

import pytest

SCRIPT = """
import multiprocessing, subprocess, sys, threading, time
from quorate.core.parent_process import end_with_parent

def child(connection=None):
    end_with_parent()
    if connection is not None:
        connection.send("watching")
        connection.recv()
    print("alive", flush=True)
    time.sleep(30)
    print("orphan", flush=True)

if __name__ == "__main__":
    if sys.argv[1] == "child":
        child()
    elif sys.argv[1] == "subprocess":
        subprocess.run([sys.executable, __file__, "child"])
    else:
        here, there = multiprocessing.Pipe()
        process = multiprocessing.get_context(sys.argv[1]).Process(target=child, args=(there,))
        thread = threading.Thread(target=lambda: (process.start(), here.recv()))
        thread.start()
        thread.join()
        here.send("the thread that started you has ended")
        there.close()
        process.join()
"""


@pytest.mark.processes
@pytest.mark.parametrize("start", ["subprocess", "spawn", "forkserver"])
def test_a_process_ends_with_its_killed_parent_and_not_with_a_thread(tmp_path, start):
    (tmp_path / "parent.py").write_text(SCRIPT)
    with subprocess.Popen([sys.executable, tmp_path / "parent.py", start], stdout=subprocess.PIPE, text=True) as parent:
        try:
            assert parent.stdout.readline() == "alive\n"
        finally:
            parent.kill()
        assert parent.stdout.read() == ""  # returns when the child has ended, too
