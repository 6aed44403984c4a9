import pytest
import torch

import quorate
from quorate.core.errors import RecipeError
from quorate.core.tiers import Tier
from quorate.serving.language import model
from quorate.serving.language.placement import Costs, divide, placed, to_placement
from quorate.serving.placement import plan
from quorate.serving.placement.model_units import Work
from quorate.tasks.language.rows import Cache, Held, Part
from tests.tasks.language.models import tiny, trained

COSTS = Costs(blocks=6, block=Work(1e6, 1e6), ends=Work(1e6, 2e6), sent=1000)  # 1 ms for a block at 1 Gflop/s


def tiers(*memory, speeds=(1e9, 1e9, 1e9, 1e9), round_trip=0.01):
    return [
        Tier(name=name, speed=speed, memory=room, uplink=1e6, round_trip=round_trip)
        for name, room, speed in zip(("laptop", "desk", "attic", "shed"), memory, speeds, strict=False)
    ]


def test_one_machine_computes_all_if_a_round_trip_costs_more_than_it_saves():
    assert divide(COSTS, tiers(1e9, 1e9, speeds=(1e9, 9e9))).blocks == (6, 0)
    fast = divide(COSTS, tiers(1e9, 1e9, speeds=(1e9, 10e9), round_trip=0.001))
    assert (fast.blocks, fast.spares) == ((0, 6), (None, 0))
    assert fast.seconds == pytest.approx(0.001 + 0.001 + 0.002 + 6 * 0.0001)  # ends, round trip, bytes, blocks


def test_blocks_spill_to_other_machines_with_spare_copies_if_memory_allows():
    four = tiers(2e6, 4e6, 4e6, 4e6)
    found = divide(COSTS, four)
    assert (found.blocks, found.spares) == ((0, 2, 2, 2), (None, 2, 3, 1))
    placement = to_placement(found, four)
    assert placement.tiers[1].units == placement.tiers[2].spares == ("blocks.0", "blocks.1")
    assert divide(COSTS, tiers(4e6, 4e6)).spares == (None, None)


def test_too_little_memory_is_told_with_what_is_needed():
    with pytest.raises(RecipeError, match=r"the model needs 8.00 MB, of which 2.00 MB on `laptop`"):
        divide(COSTS, tiers(3e6, 3e6))


@pytest.mark.integration
def test_plan_names_the_machine_that_takes_over_after_a_failure(tmp_path):
    run = trained(tmp_path, layers=3)
    found = placed(run, tiers(40e3, 1e6, 1e6, speeds=(1e6, 1e5, 1e5)))
    assert found.lines == [
        "laptop: block 0, embedding and output layer",
        "desk: blocks 1 to 2",
        "attic: no blocks",
        "if desk is lost, attic takes over, since it also has its blocks",
    ]
    assert plan.read(run).units == ("blocks.0", "blocks.1", "blocks.2")


@pytest.mark.integration
def test_a_machine_may_have_no_layer_with_adapters(tmp_path):
    folder = tiny(tmp_path / "model", "llama")
    (tmp_path / "a.txt").write_text("the quick brown fox " * 20)
    task = {"name": "language_model", "file": "a.txt", "length": 16, "model": str(folder), "lora": {"r": 2}}
    program = {"name": "synchronous_sgd", "steps": 1, "batch": 2}
    recipe = {"workers": 1, "task": task, "program": program, "optimizer": {"name": "sgd", "lr": 0.1}}
    run = quorate.run(recipe, data=tmp_path, out=tmp_path / "run").folder
    assert placed(run, tiers(16e3, 1e6)).lines[0] == "laptop: no blocks, embedding and output layer"
    whole, tokens = model.load(run), torch.arange(5)
    ends, blocks = (model.load_part(run, Held(frozenset(its), not its)) for its in ((), (0, 1)))
    parts = [Part(Cache(), 0, 5)]
    hidden = blocks.compute(ends.compute(tokens, parts, 0, 0), parts, 0, 2)
    found = ends.compute(hidden, parts, 2)
    assert torch.allclose(found, whole.compute(tokens, [Part(Cache(), 0, 5)]), atol=1e-5)
