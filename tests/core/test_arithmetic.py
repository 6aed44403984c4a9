from __future__ import annotations

import os
import subprocess
import sys

import pytest

from quorate.core.arithmetic import arithmetic_class


@pytest.mark.slow
def test_arithmetic_class_depends_on_the_cpu_instruction_set():
    code = "from quorate.core.arithmetic import arithmetic_class; print(arithmetic_class())"

    def elsewhere(**variables):
        command = [sys.executable, "-c", code]
        return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=True).stdout

    assert elsewhere().strip() == arithmetic_class()
    assert elsewhere(ATEN_CPU_CAPABILITY="default", MKL_CBWR="COMPATIBLE").strip() != arithmetic_class()
