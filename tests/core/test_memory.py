from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

FREED = """
    import torch
    from pathlib import Path
    from quorate.core.memory import return_large_tensors

    def resident():
        return int(Path("/proc/self/status").read_text().split("VmRSS:")[1].split()[0]) / 1024

    torch.ones(1 << 20)  # from now on, glibc would keep as much
    return_large_tensors()
    before, kept = resident(), []
    for _ in range(20):
        large = torch.ones(1 << 20)
        kept.append(torch.ones(1 << 14))
        del large
    print(resident() - before)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_freed_tensors_take_no_memory():
    done = subprocess.run([sys.executable, "-c", textwrap.dedent(FREED)], capture_output=True, text=True, check=True)
    assert float(done.stdout) < 6  # MB; the small tensors take 1.3, and a large one 4.2


REUSED = """
    import resource, torch
    from quorate.core.memory import keep_freed_memory

    def faults():
        return resource.getrusage(resource.RUSAGE_SELF).ru_minflt

    keep_freed_memory()
    torch.ones(1 << 22)
    before = faults()
    for _ in range(100):
        torch.ones(1 << 22)
    print(faults() - before)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="glibc")
def test_the_next_tensor_reuses_memory():
    done = subprocess.run([sys.executable, "-c", textwrap.dedent(REUSED)], capture_output=True, text=True, check=True)
    assert int(done.stdout) < 20_000  # a tensor has 4096 pages, and a hundred are made
