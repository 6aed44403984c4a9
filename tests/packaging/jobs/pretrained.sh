export HF_HUB_OFFLINE=1
python - <<'END'
from pathlib import Path

import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers

import quorate
from quorate.serving.language import model
from quorate.tasks.language.rows import Cache, Held, Part

letters = ["<end>", "<unknown>", *map(chr, range(32, 127))]
tokenizer = Tokenizer(models.WordLevel({each: number for number, each in enumerate(letters)}, "<unknown>"))
tokenizer.pre_tokenizer = pre_tokenizers.Split("", "isolated")
transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>").save_pretrained("base")
sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=len(letters), **sizes)).save_pretrained("base")

Path("a.txt").write_text("the quick brown fox " * 20)
task = {"name": "language_model", "file": "a.txt", "length": 16, "model": str(Path("base").resolve()), "lora": {"r": 2}}
program = {"name": "synchronous_sgd", "steps": 2, "batch": 2}
recipe = {"workers": 1, "task": task, "program": program, "optimizer": {"name": "sgd", "lr": 0.1}}
run = quorate.run(recipe, data=Path(), out=Path("run")).folder

# One machine has the embedding and the output layer, another one the blocks.
ends, blocks = model.load_part(run, Held(frozenset(), True)), model.load_part(run, Held(frozenset({0, 1}), False))
tokens, parts = torch.arange(5), [Part(Cache(), 0, 5)]
divided = ends.compute(blocks.compute(ends.compute(tokens, parts, 0, 0), parts, 0, 2), parts, 2)
torch.testing.assert_close(divided, model.load(run).compute(tokens, [Part(Cache(), 0, 5)]))
END
quorate generate run "the quick" --max-tokens 4
quorate export run --format pretrained
test -s run/model/adapter_config.json
