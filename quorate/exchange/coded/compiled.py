"""Loads the compiled form of this package's passes for CPUs, which needs Numba.

The tensor operations define the code. On a CPU, they take several times as long, since each is a pass over memory, and
a small model has thousands of them in a step. Both forms decode the same bits, so the workers of a run may use either.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any

from threadpoolctl import ThreadpoolController
from torch import Tensor

from quorate.exchange.encoding.cpu_kernels import import_loops

_WORTH_LOADING = 1 << 13  # entries of a bucket; loading takes about a second
_loops: Any = None


def load_for(entries: int) -> None:
    """Make the compiled loops usable, if Numba is installed, and a bucket is large enough to need them."""
    global _loops
    if _loops is None and entries >= _WORTH_LOADING:
        _loops = import_loops("quorate.exchange.coded.numba_loops")


def find_loops(tensor: Tensor) -> Any:
    """Return the module `numba_loops` if it is loaded, and can process a tensor; otherwise None."""
    return _loops if tensor.is_cpu else None


def limit_threads() -> AbstractContextManager[object]:
    """Return a context for the kernels. The idle threads of their BLAS would spin, and take cores from PyTorch's."""
    return nullcontext() if _loops is None else _find_blas().limit(limits=1)


@cache
def _find_blas() -> Any:
    import scipy.linalg  # noqa: F401  (loads the library that Numba calls)

    return ThreadpoolController().select(internal_api="openblas")
