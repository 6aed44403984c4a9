"""Definitions of the names that tables of several benchmarks use. A section gets those that its own text lacks."""

from __future__ import annotations

import re

TERMS = {
    "digits": "`digits` is scikit-learn's data set of handwritten digits with 8 x 8 pixels.",
    "2NN": "2NN is an MLP with two hidden layers of 200 units.",
    "fp16": "`fp16` sends 16-bit floats.",
    "int8": "`int8` quantises each entry to 8 bits.",
    "sampled_k": "`sampled_k` sends about the largest 0.1 % of the entries, by a threshold estimated from a sample.",
    "gaussian_k": "`gaussian_k` sends about the largest 0.1 % of the entries, by a threshold from a Gaussian fit.",
    "power_sgd": "`power_sgd` sends a low-rank approximation of the gradient.",
    "repetition": "Under `repetition`, all workers of a group compute the same gradient, and the majority wins.",
    "cyclic": "Under `cyclic`, each worker sends a linear combination of several gradients, which corrects errors.",
}


def define_terms(tables: str, text: str) -> list[str]:
    """Return the definitions of the terms that occur in a section's tables, but not in its text."""

    def occurs(term: str, where: str) -> bool:
        return re.search(rf"(?<!two )\b{term}\b", where) is not None  # "two digits" are labels of MNIST

    return [each for term, each in TERMS.items() if occurs(term, tables) and not occurs(term, text)]
