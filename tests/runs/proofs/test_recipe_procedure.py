from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.proofs.state import digest_of_state
from quorate.runs.proofs.recipe_procedure import RecipeProcedure
from quorate.runs.recipe.recipe import load, resolve
from tests.commands import RECIPES
from tests.tasks.vertical.parties import PARTIES, write_tables

RAND = Rand(5)


@pytest.fixture(autouse=True)
def one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def program(name: str, size: int = 3) -> RecipeProcedure:
    return RecipeProcedure(replace(load(RECIPES / f"{name}.toml"), workers=size), size, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["first_run", "local_sgd", "gossip", "parameter_server", "diloco", "compressed/top_k", "robust/draco"]
)
def test_any_program_can_be_replayed_in_segments_with_the_same_bits(name):
    size = 9 if name == "robust/draco" else 3
    whole, segments = program(name, size), program(name, size)
    begun = whole.begin(RAND)
    end = whole.replay(begun, 0, 6, RAND, 3)
    middle = segments.replay(begun, 0, 3, RAND, 3)
    assert digest_of_state(segments.replay(middle, 3, 6, RAND, 3)) == digest_of_state(end)
    assert digest_of_state(middle) != digest_of_state(end)
    assert digest_of_state(program(name, size).begin(RAND)) == digest_of_state(begun)


@pytest.mark.integration
def test_random_numbers_follow_from_the_proof_and_not_from_the_recipe():
    one, other = (
        program("first_run"),
        RecipeProcedure(replace(load(RECIPES / "first_run.toml"), seed=99, workers=3), 3, None),
    )
    assert digest_of_state(one.begin(RAND)) == digest_of_state(other.begin(RAND))
    assert one.declared == other.declared
    assert digest_of_state(one.begin(Rand(6))) != digest_of_state(one.begin(RAND))


@pytest.mark.integration
def test_the_model_of_several_parties_is_proven_as_a_whole(tmp_path):
    write_tables(tmp_path)
    recipe = resolve(PARTIES, "parties", tmp_path)
    procedure = RecipeProcedure(recipe, 2, tmp_path)
    end = procedure.replay(procedure.begin(RAND), 0, recipe.steps, RAND, recipe.steps)
    model = procedure.model_at(end, RAND)
    assert {name.split(".")[0] for name in model} == {"bank", "shop", "top"}
    assert all(bool(tensor.isfinite().all()) for tensor in model.values())
    secret = PARTIES | {"program": PARTIES["program"] | {"secret_layers": True}}
    with pytest.raises(RecipeError, match="hint: secret_layers = false"):
        RecipeProcedure(resolve(secret, "parties", tmp_path), 2, tmp_path)


@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("federated/fed_avg", "hint: audits = "),
        ("architectures/asynchronous_servers", "depends on the order in which messages arrive"),
        ("architectures/pairs", "depends on the order in which messages arrive"),
        ("sparse_clicks", "the program `sparse_server` does not support proofs"),
        ("compressed/adaptive", "hint: name a codec"),
    ],
)
def test_what_is_not_reproducible_is_refused_with_an_alternative(name, says):
    recipe = load(RECIPES / f"{name}.toml")
    with pytest.raises(RecipeError) as caught:
        RecipeProcedure(recipe, recipe.workers, None)
    assert says in str(caught.value)
