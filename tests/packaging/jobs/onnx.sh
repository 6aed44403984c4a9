cat > recipe.toml <<'END'
workers = 2
task = { name = "digits" }
program = { name = "synchronous_sgd", steps = 20 }
optimizer = { name = "sgd", lr = 0.1 }
END
quorate run recipe.toml --out run
quorate export run --format onnx --out model.onnx
python - <<'END'
import torch
from onnx.reference import ReferenceEvaluator

import quorate

x, exported = torch.rand(3, 64), ReferenceEvaluator("model.onnx")
(found,) = exported.run(None, {exported.input_names[0]: x.numpy()})
torch.testing.assert_close(torch.tensor(found), quorate.load("run").model(x))
END
