"""The compiler's stance while calls are intercepted."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from quorate.training.call_mode import CallMode


@pytest.mark.integration  # it imports the compiler
def test_compilation_resumes_after_modes_of_two_threads_have_overlapped():
    graphs = []
    double = torch.compile(lambda x: 2 * x, backend=lambda graph, _: graphs.append(graph) or graph)
    first = CallMode()
    second = CallMode()
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as other:
        one.submit(first.__enter__).result()
        other.submit(second.__enter__).result()
        one.submit(first.__exit__, None, None, None).result()
        double(torch.ones(2))
        assert not graphs
        other.submit(second.__exit__, None, None, None).result()
    double(torch.ones(2))
    assert len(graphs) == 1
