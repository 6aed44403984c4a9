"""A thread's number of PyTorch threads is its own."""

from concurrent.futures import ThreadPoolExecutor

import torch

from quorate.core.thread_count import initialize_thread_count
from tests.threads import on_threads


def test_a_new_thread_keeps_its_count_when_another_thread_sets_one():
    with on_threads(1), ThreadPoolExecutor(1, initializer=initialize_thread_count, initargs=(1,)) as pool:
        pool.submit(torch.set_num_threads, 3).result()
        torch.set_num_threads(1)
        assert pool.submit(torch.get_num_threads).result() == 3
