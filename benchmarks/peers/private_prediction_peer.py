"""SPU's semi-honest protocol SEMI2K on the work of `private_prediction.py`, in its simulator; needs spu and jax only.

SPU logs the bytes and messages of each call.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections.abc import Callable
from itertools import pairwise

import jax.numpy as jnp
import numpy as np
import spu
import spu.utils.simulation as simulation


def main(repeats: int) -> None:
    """Print the median seconds of each work as JSON."""
    config = spu.RuntimeConfig(protocol=spu.ProtocolKind.SEMI2K, field=spu.FieldType.FM64)
    config.enable_pphlo_profile = True
    simulator = simulation.Simulator(2, config)
    random = np.random.default_rng(0)
    sizes = (784, 200, 200, 10)
    weights = [random.normal(size=pair) / pair[0] ** 0.5 for pair in pairwise(sizes)]

    def mlp(x: np.ndarray, *layers: np.ndarray) -> np.ndarray:
        for layer in layers[:-1]:
            x = jnp.maximum(x @ layer, 0)
        return jnp.argmax(x @ layers[-1], axis=1)

    work: dict[str, tuple[Callable[..., np.ndarray], tuple[np.ndarray, ...]]] = {
        "argmax": (lambda x: jnp.argmax(x, axis=1), (random.normal(size=(1000, 10)),)),
        "relu": (lambda x: jnp.maximum(x, 0), (random.normal(size=(100, 128)),)),
        "mlp": (mlp, (random.random((100, 784)), *weights)),
    }
    measured = {}
    for name, (function, given) in work.items():
        call, seconds = simulation.sim_jax(simulator, function), []
        for _ in range(repeats + 1):
            began = time.perf_counter()
            found = call(*given)
            seconds.append(time.perf_counter() - began)
        correct = float(np.mean(np.abs(found - np.asarray(function(*given))) < 1e-3))
        measured[name] = {"seconds": statistics.median(seconds[1:]), "correct": correct}
    print(json.dumps(measured))


if __name__ == "__main__":
    main(int(sys.argv[1]))
