"""TenSEAL's encrypted vectors with one key: the peer of `homomorphic.py`; needs tenseal and numpy, not Quorate.

Adds updates of random int32 words by its scheme BFV, with the smallest ring that the plaintext modulus allows, and
prints one line of JSON. Arguments: clients, parameters.
"""

from __future__ import annotations

import json
import sys
import time

import numpy as np
import tenseal as ts

RING, MODULUS = 4096, 281474976546817


def main(clients: int, parameters: int) -> None:
    context = ts.context(ts.SCHEME_TYPE.BFV, poly_modulus_degree=RING, plain_modulus=MODULUS)
    chance, clock = np.random.default_rng(0), time.process_time
    seconds, sent, plain, sums = dict.fromkeys(("client", "server", "decryption"), 0.0), 0, 0, []
    for client in range(clients):
        words = chance.integers(-(2**31), 2**31, parameters)
        plain = plain + words
        start = clock()
        update = [
            ts.bfv_vector(context, words[first : first + RING].tolist()).serialize()
            for first in range(0, parameters, RING)
        ]
        seconds["client"] += (clock() - start) / clients
        sent, start = sum(map(len, update)), clock()
        vectors = [ts.bfv_vector_from(context, part) for part in update]
        sums = [one + other for one, other in zip(sums, vectors, strict=True)] if client else vectors
        seconds["server"] += clock() - start
    start = clock()
    found = np.array([word for vector in sums for word in vector.decrypt()])
    seconds["decryption"] = clock() - start
    print(json.dumps({"exact": bool((found == plain).all()), "upload_bytes": sent, "cpu_seconds": seconds}))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
