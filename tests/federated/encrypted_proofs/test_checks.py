"""Recipes that encrypted proofs refuse before the run."""

from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from tests.federated.encrypted_proofs.federation import make_recipe


def choose(**settings):
    return {"privacy": {"secure_aggregation": {"name": "encrypted_proofs", **settings}}}


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"program": {"late": "buffer"}}, "one round only"),
        ({"program": {"partial": True}}, "all local steps"),
        ({"program": {"audits": 1}}, "`audits`"),
        ({"algorithm": {"name": "scaffold"}}, "clients of `scaffold`"),
        ({"optimizer": {"name": "adam"}}, "not of `adam`"),
        ({"optimizer": {"momentum": 0.9, "nesterov": True}}, "SGD with `nesterov`"),
        ({"optimizer": {"clip_norm": 1.0}}, "SGD with `clip_norm`"),
        ({"codec": [{"name": "random_k", "ratio": 0.5}]}, "encoded by"),
        ({"downlink": [{"name": "qsgd"}]}, "the exact model"),
        ({"privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}}, "sets `noise_multiplier`"),
        ({"privacy": {"bits": 16}}, "sets `bits`"),
        ({"attack": {"name": "sign_flip"}, "adversary": {"ranks": [0], "knowledge": "own"}}, "is trusted"),
        (choose(key_holder=4), "0 to 3"),
        (choose(share=0.0), "fraction of uploads"),
        (choose(repeats=-1), "must not be negative"),
    ],
)
def test_unsupported_settings_are_refused_with_a_hint(changes, why):
    with pytest.raises(RecipeError, match=why) as raised:
        make_recipe(**changes).plan(4)
    assert raised.value.hint
