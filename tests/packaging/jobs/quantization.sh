export HF_HUB_OFFLINE=1
python - <<'END'
import bitsandbytes
import torch

from quorate.tasks.models.frozen_weights import wrap_encoded
from quorate.tasks.language.quantization import NormalFloat4

# The job of the extra `pretrained` tests `transformers` and `peft`.
matrix, x = torch.randn(8, 96), torch.randn(4, 96, requires_grad=True)
weight = wrap_encoded(NormalFloat4.encode(matrix.flatten()), matrix.shape)
packed, state = bitsandbytes.functional.quantize_4bit(matrix, quant_type="nf4")
found, expected = torch.nn.functional.linear(x, weight), x @ bitsandbytes.functional.dequantize_4bit(packed, state).T
torch.testing.assert_close(found, expected)
torch.testing.assert_close(torch.autograd.grad(found.sum(), x), torch.autograd.grad(expected.sum(), x))
END
