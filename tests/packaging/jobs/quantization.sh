export HF_HUB_OFFLINE=1
python - <<'END'
import bitsandbytes
import torch

from quorate.tasks.models.frozen_weights import wrap_encoded
from quorate.tasks.language.quantization import NormalFloat4

# The job of the extra `pretrained` tests `transformers` and `peft`.
matrix, x = torch.randn(8, 96), torch.randn(4, 96, requires_grad=True)
weight = wrap_encoded(NormalFloat4.encode(matrix.flatten()), matrix.shape)
# With AVX-512, bitsandbytes 0.50 decodes a matrix wrongly if a block spans two rows, so the reference is a vector.
packed, state = bitsandbytes.functional.quantize_4bit(matrix.flatten(), quant_type="nf4")
decoded = bitsandbytes.functional.dequantize_4bit(packed, state).view_as(matrix)
found, expected = torch.nn.functional.linear(x, weight), x @ decoded.T
torch.testing.assert_close(found, expected)
torch.testing.assert_close(torch.autograd.grad(found.sum(), x), torch.autograd.grad(expected.sum(), x))
END
