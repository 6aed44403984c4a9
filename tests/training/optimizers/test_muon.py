from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import RecipeError
from quorate.training.optimizer import Optimizer, strip_compiler_wrappers
from quorate.training.optimizers.muon import Muon, orthogonalise
from tests.tiny import randn

SHAPES = {"wte.weight": (7, 4), "h.0.fc.weight": (8, 4), "h.0.fc.bias": (8,), "h.0.out.weight": (4, 8), "norm": (4,)}


def test_hidden_matrices_have_the_bits_of_torch_s_muon_and_all_others_those_of_adamw():
    def parameters():
        return {name: nn.Parameter(randn(*shape)) for name, shape in SHAPES.items()}

    ours, plain = parameters(), parameters()
    hidden = [plain.pop("h.0.fc.weight"), plain.pop("h.0.out.weight")]
    others = list(plain.values())
    optimizers = [
        Muon(ours.items(), lr=0.02, adamw_lr=0.01),
        strip_compiler_wrappers(torch.optim.Muon)(hidden, lr=0.02),
        strip_compiler_wrappers(torch.optim.AdamW)(others, lr=0.01, betas=(0.9, 0.95), weight_decay=0.1),
    ]
    plain = {"h.0.fc.weight": hidden[0], "h.0.out.weight": hidden[1], **plain}
    for step in range(1, 4):
        for named in (ours, plain):
            for name, parameter in named.items():
                parameter.grad = randn(*SHAPES[name], seed=step)
        for optimizer in optimizers:
            optimizer.step()
    assert all(torch.equal(ours[name], plain[name]) for name in SHAPES)


@pytest.mark.parametrize(
    ("name", "is_hidden"),
    [
        ("layers.0.attention.inputs.weight", True),
        ("layers.0.feed_forward.output.weight", True),
        ("embedding.positions.weight", False),
        ("head.weight", False),
        ("transformer.h.3.mlp.c_fc.weight", True),
        ("transformer.wpe.weight", False),
        ("model.layers.11.self_attn.o_proj.weight", True),
        ("model.embed_tokens.weight", False),
        ("lm_head.weight", False),
        ("body.heads.0.weight", True),
    ],
)
def test_embeddings_and_output_layers_are_known_by_their_names(name, is_hidden):
    hidden, others = Muon([(name, nn.Parameter(torch.zeros(2, 3)))]).param_groups
    assert (len(hidden["params"]), len(others["params"])) == (is_hidden, not is_hidden)


def test_names_of_own_output_layers_can_be_added():
    named = [(name, nn.Parameter(torch.zeros(2, 3))) for name in ("readout.weight", "embedding.weight", "body.weight")]
    hidden, others = Muon(named, adamw=("read*",)).param_groups
    assert (len(hidden["params"]), len(others["params"])) == (1, 2)


@pytest.mark.parametrize("shape", [(8, 24), (24, 8)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_step_of_a_matrix_has_singular_values_near_one(shape, dtype):
    found = orthogonalise(randn(*shape).to(dtype), (3.4445, -4.775, 2.0315), 5, 1e-7)
    values = torch.linalg.svdvals(found.float())
    assert float(values.min()) > 0.6
    assert float(values.max()) < 1.3


def test_with_the_scale_of_adamw_both_have_one_learning_rate():
    matrix = nn.Parameter(torch.zeros(8, 24))
    optimizer = Muon([matrix], lr=0.5, adjust_lr_fn="match_rms_adamw", ns_dtype="float32")
    assert [group["lr"] for group in optimizer.param_groups] == [0.5, 0.5]
    matrix.grad = randn(8, 24)
    optimizer.step()
    assert float(matrix.detach().square().mean().sqrt()) == pytest.approx(0.2 * 0.5, rel=0.2)


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        ({"momentum": 1.0}, "Invalid momentum value: 1.0"),
        ({"ns_steps": 100}, "Invalid ns_steps value: 100"),
        ({"ns_dtype": "float16"}, "Invalid ns_dtype value: float16"),
        ({"adamw_lr": -1.0}, "Invalid learning rate: -1.0"),
        ({"adjust_lr_fn": "muloco"}, "Adjust learning rate function muloco is not supported"),
    ],
)
def test_refuses_settings_out_of_range(wrong, says):
    with pytest.raises(RecipeError) as error:
        Optimizer("muon", wrong)
    assert str(error.value) == f"optimizer `muon` refuses its settings: {says}"
