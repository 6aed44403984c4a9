"""A fingerprint of a machine's floating-point rounding, called its arithmetic class.

Machines of the same class round identically, so the same program gives bit-identical results. Libraries pick different
instructions on different processors, which changes the order of additions. A short calculation reveals their choice.
"""

from __future__ import annotations

import hashlib
from functools import cache

import torch
from torch import Tensor
from torch.nn import functional

_SHAPES = ((32, 64, 10), (1, 100, 100), (32, 64, 64), (7, 513, 33), (96, 331, 127), (128, 1000, 200))
"""Shapes (rows, inner, columns) of the matrix products; libraries use other kernels for small and thin matrices."""


@cache
def arithmetic_class(device: str = "cpu") -> str:
    """Return a fingerprint of a device's rounding, from a single-threaded calculation of a few milliseconds."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        return _hash_test_calculation(device)
    finally:
        torch.set_num_threads(threads)


def _hash_test_calculation(device: str) -> str:
    """Run fixed matrix products, reductions and a convolution on a device, and return a hash of the results."""
    generator, results = torch.Generator().manual_seed(0), list[Tensor]()
    for rows, inner, columns in _SHAPES:
        x, w = (torch.randn(*shape, generator=generator).to(device) for shape in ((rows, inner), (inner, columns)))
        product = x @ w
        results += [product, w.T @ x.T, x.T @ product, functional.linear(x, w.T.contiguous(), w[0])]
        results += [product.softmax(1), product.tanh(), product.exp(), x.sum(0), x.sum()]
    images, filters = (torch.randn(*shape, generator=generator).to(device) for shape in ((4, 3, 17, 17), (8, 3, 3, 3)))
    results.append(functional.conv2d(images, filters))
    digest = hashlib.sha256()
    for each in results:
        digest.update(each.cpu().contiguous().numpy().tobytes())
    return digest.hexdigest()[:16]
