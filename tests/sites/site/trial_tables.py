"""The tables of a trial at several sites."""

import numpy as np


def make_tables(sites=3):
    generator = np.random.default_rng(0)
    rows = [
        {
            "id": f"P{number:04}",
            "age": int(generator.integers(30, 90)),
            "sex": generator.choice(["female", "male"]),
            "arm": generator.choice(["drug", "placebo"]),
            "stage": int(generator.integers(1, 4)),
            "weight": None if number % 100 == 7 else round(generator.normal(75, 10), 1),
            "sick": int(generator.integers(2)),
            "cost": round(generator.uniform(100, 900)),
            "days": int(generator.integers(1, 900)),
            "died": generator.choice(["no", "yes"]),
        }
        for number in range(120 * sites)
    ]
    return [rows[site::sites] for site in range(sites)]
