TRITON_INTERPRET=1 python - <<'END'
import torch

from quorate.exchange.codecs.sign import Sign
from quorate.exchange.encoding.kernels import signs

x = torch.randn(4096, generator=torch.Generator().manual_seed(0))
codes, numbers = Sign(1024).emits(x)
signs.encode(x, codes, numbers, 1024, take=False)
decoded = torch.empty_like(x)
signs.decode(decoded, codes, numbers, 1024, None)
blocks = x.view(4, 1024)
torch.testing.assert_close(decoded, (blocks.sign() * blocks.abs().mean(1, keepdim=True)).flatten())
END
