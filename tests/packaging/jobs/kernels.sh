python - <<'END'
import torch

from quorate.exchange.codecs.int4 import Int4
from quorate.exchange.encoding import _cpu_kernels

x = torch.randn(4097, generator=torch.Generator().manual_seed(0))
codec = Int4()
head, side, _ = codec.encode(x, {}, None)
_cpu_kernels.load()
message = codec.emits(x)
assert _cpu_kernels.encode_difference(x, torch.zeros_like(x), message, 0, codec.block, codec.bits)
torch.testing.assert_close(message, (head, *side), rtol=0, atol=0)
decoded = torch.zeros_like(x)
_cpu_kernels.WeightedMessages([message], [1.0], codec.block, codec.bits).merge(x.clone(), decoded, 0, 0)
assert torch.equal(decoded, codec.decode(head, side, x, None))
END
