"""Trainings with a large batch, which they accumulate from eight micro-batches.

A lower `metric` is better.

Reading: Each rate is the best of two to five on one machine, a factor of two apart. For `photos` and `letters`, that is
the highest one that was tried. Only `cautious` has a rate far below its best. The code for gradients was designed with
the first seven workloads, and its rounding was chosen on `cautious`, `letters`, `noise`, `verses` and `halves`. To test
it, `spelling`, `denoiser`, `ranking` and `flow` of the panel accumulated eight micro-batches, for 30 % of their steps
(`divided_steps --case quality --share 0.3 --workload ...`). All were as good with three seeds, at their own rates and
at a tenth, and one machine needed at least 97 % of its steps for their metrics.
The script that trains them is `benchmarks/support/accumulating_script.py`.
"""

from __future__ import annotations

import copy
import csv
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.support import ordinary_workloads as ordinary
from benchmarks.support.figures import data_folder
from benchmarks.support.ordinary_workloads import DIGITS, Rows, Workload, cut, read_mnist, shuffle
from benchmarks.support.padding import Padding
from benchmarks.support.second_machine_jobs import TEXT

INTENTS = "banking77/train.csv"
FILES = (*ordinary.FILES, INTENTS)
_ENCODER = "google/bert_uncased_L-2_H-128_A-2"
_DECODER = "EleutherAI/pythia-14m"


class Prose(ordinary.Pretraining):
    """A GPT of two layers predicts the next character.

    Data: 32,000 pieces of Shakespeare with 32 characters
    Parameters: 118,656
    Optimizer: AdamW, rate 0.016, clipping
    Schedule: warm-up, linear
    Steps: 750
    Batch: 128
    Metric: cross-entropy
    """

    batch, epochs, rate = 128, 3, 1.6e-2


class Codes(ordinary.Vae):
    """A variational autoencoder of two MLPs.

    Data: 56,000 images of MNIST
    Parameters: 207,920
    Optimizer: Adam, rate 0.016
    Schedule: warm-up, linear
    Steps: 763
    Batch: 512
    Metric: negative evidence lower bound
    """

    batch, epochs = 512, 7
    make_schedule = Workload.make_schedule

    def __init__(self) -> None:
        super().__init__()
        self.optimizer = torch.optim.Adam(self.model.parameters(), 1.6e-2)


class Photos(ordinary.Images):
    """A CNN of three layers with BatchNorm classifies photos, which are flipped at random.

    Data: 10,000 images of CIFAR-10 with 16 x 16 pixels
    Parameters: 52,986
    Optimizer: SGD, rate 0.4, momentum 0.9, weight decay
    Schedule: one cycle
    Steps: 468
    Batch: 256
    Metric: error rate
    """

    batch, epochs = 256, 12

    def __init__(self) -> None:
        super().__init__()
        self.optimizer.param_groups[0]["lr"] = 0.4


class Noise(Workload):
    """An MLP predicts the noise in a digit, as a diffusion model does.

    Data: 56,000 images of small MNIST
    Parameters: 166,852
    Optimizer: AdamW, rate 0.008, clipping
    Schedule: warm-up, linear
    Steps: 654
    Batch: 512
    Metric: 100 times the mean squared error
    """

    batch, epochs, rows, clip = 512, 6, 56_000, 1.0

    def __init__(self) -> None:
        self.images = read_mnist(DIGITS, 16).view(-1, 28, 28)[:, ::2, ::2].flatten(1)
        self.model = nn.Sequential(nn.Linear(197, 256), nn.SiLU(), nn.Linear(256, 256), nn.SiLU(), nn.Linear(256, 196))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 8e-3)

    def loss(self, rows: Rows) -> Tensor:
        images = self.images[rows] / 127.5 - 1
        level = torch.rand(len(images), 1)
        noise = torch.randn_like(images)
        mixed = (1 - level).sqrt() * images + level.sqrt() * noise
        return 100 * functional.mse_loss(self.model(torch.cat([mixed, level], 1)), noise)


class Letters(ordinary.Characters):
    """An MLP predicts a character from the six before it.

    Data: 192,000 pieces of Shakespeare
    Parameters: 30,976
    Optimizer: SGD, rate 3.2, Nesterov's momentum 0.9
    Schedule: warm-up, linear
    Steps: 748
    Batch: 1024
    Metric: cross-entropy
    """

    batch, epochs = 1024, 4

    def __init__(self) -> None:
        super().__init__()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 3.2, momentum=0.9, nesterov=True)


@cache
def _read_intents() -> tuple[Any, Tensor, Tensor]:
    """Return the pretrained encoder, and the tokens (n, 32) and labels (n,) of the questions."""
    from transformers import AutoTokenizer, BertForSequenceClassification

    with (data_folder() / INTENTS).open(encoding="utf-8", newline="") as file:
        texts, names = zip(*list(csv.reader(file))[1:], strict=True)
    tokenize = AutoTokenizer.from_pretrained(_ENCODER)
    tokens = tokenize(list(texts), max_length=32, truncation=True, padding=True, return_tensors="pt")["input_ids"]
    classes = sorted(set(names))
    model = BertForSequenceClassification.from_pretrained(_ENCODER, num_labels=len(classes))
    return model, shuffle(tokens), shuffle(torch.tensor(list(map(classes.index, names))))


class Intents(Workload):
    """transformers' `Trainer` fine-tunes the pretrained BERT-Tiny, without its embeddings, to classify questions.

    Data: 9,000 questions of Banking77
    Parameters: 422,989
    Optimizer: AdamW, rate 0.002, clipping
    Schedule: warm-up, linear
    Steps: 420
    Batch: 64
    Metric: cross-entropy
    """

    batch, epochs, rows, clip = 64, 3, 9000, 1.0

    def __init__(self) -> None:
        seed = torch.initial_seed()
        pretrained, self.tokens, self.labels = _read_intents()
        torch.manual_seed(seed)
        self.model = type(pretrained)(pretrained.config)
        self.model.bert.load_state_dict(pretrained.bert.state_dict())
        self.model.bert.embeddings.requires_grad_(False)
        self.optimizer = torch.optim.AdamW([each for each in self.model.parameters() if each.requires_grad], 2e-3)

    def loss(self, rows: Rows) -> Tensor:
        tokens = self.tokens[rows]
        tokens = tokens[:, : int((tokens > 0).sum(1).max())]
        return self.model(tokens, attention_mask=tokens > 0, labels=self.labels[rows]).loss

    def make_trainer(self, padding: Padding, **arguments: Any) -> Any:
        """Return the script's trainer, given some of its `TrainingArguments`."""
        from transformers import Trainer, TrainingArguments

        loss = self.loss

        class Padded(Trainer):
            def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Tensor:
                return padding.forward(loss, inputs["rows"])

        rows = list(range(self.rows - self.rows % self.batch))
        return Padded(self.model, TrainingArguments(**arguments), lambda each: {"rows": torch.tensor(each)}, rows)


class Cautious(ordinary.Finetuning):
    """The pretrained GPT of `finetuning` takes one short pass, at a cautious rate.

    Data: 6,400 pieces of Shakespeare with 32 characters
    Parameters: 118,656
    Optimizer: AdamW, rate 0.001, clipping
    Schedule: warm-up, linear
    Steps: 100
    Batch: 64
    Metric: cross-entropy
    """

    batch, epochs, rows = 64, 1, 6400
    rate = 1e-3


class _Residual(nn.Sequential):
    def forward(self, hidden: Tensor) -> Tensor:
        return hidden + super().forward(hidden)


class Halves(Workload):
    """A deep residual MLP of 26 layers predicts the lower half of a digit from the upper half.

    Data: 12,800 images of MNIST
    Parameters: 2,230,248
    Optimizer: NAdam, rate 0.002, clipping
    Schedule: warm-up, linear
    Steps: 100
    Batch: 128
    Metric: 100 times the binary cross-entropy
    """

    batch, epochs, rows, clip = 128, 1, 12_800, 1.0

    def __init__(self) -> None:
        self.images = read_mnist(DIGITS, 16).view(-1, 2, 392)[: self.rows + 3000]
        blocks = [_Residual(nn.LayerNorm(256), nn.Linear(256, 328), nn.GELU(), nn.Linear(328, 256)) for _ in range(12)]
        self.model = nn.Sequential(nn.Linear(392, 256), *blocks, nn.LayerNorm(256), nn.Linear(256, 392))
        self.optimizer = torch.optim.NAdam(self.model.parameters(), 2e-3)

    def loss(self, rows: Rows) -> Tensor:
        upper, lower = (self.images[rows] / 255).unbind(1)
        return 100 * functional.binary_cross_entropy_with_logits(self.model(upper), lower)


class Words(Workload):
    """An embedding of 25,670 words and an MLP tell the next word from a random one. A step uses 4 % of the rows.

    Data: 192,000 pairs of Shakespeare's words
    Parameters: 1,042,392
    Optimizer: Adagrad, rate 0.1
    Schedule: warm-up, linear
    Steps: 187
    Batch: 1024
    Metric: binary cross-entropy
    """

    batch, epochs, rows = 1024, 1, 192_000

    def __init__(self) -> None:
        numbers: dict[bytes, int] = {}
        words = [numbers.setdefault(each, len(numbers)) for each in (data_folder() / TEXT).read_bytes().split()]
        pairs = shuffle(torch.tensor(words).unfold(0, 2, 1))
        self.triples = torch.cat([pairs, pairs[:, 1:].roll(1, 0)], 1)
        # Its gradient is a dense tensor, since PyTorch's hooks for DDP take no sparse ones.
        table = nn.Embedding(len(numbers), 40)
        nn.init.normal_(table.weight, std=0.1)
        self.model = nn.ModuleList([table, nn.Sequential(nn.Linear(40, 192), nn.ReLU(), nn.Linear(192, 40))])
        self.optimizer = torch.optim.Adagrad(self.model.parameters(), 0.1)

    def loss(self, rows: Rows) -> Tensor:
        word, following, other = self.model[0](self.triples[rows]).unbind(1)
        return functional.softplus((self.model[1](word) * (other - following)).sum(1)).mean()


class Verses(Workload):
    """A GRU without biases predicts the next character.

    Data: 25,600 pieces of Shakespeare with 16 characters
    Parameters: 53,248
    Optimizer: Muon, rate 0.16, clipping
    Schedule: warm-up, linear
    Steps: 200
    Batch: 128
    Metric: cross-entropy
    """

    batch, epochs, rows, clip = 128, 1, 25_600, 1.0

    def __init__(self) -> None:
        self.text = cut((data_folder() / TEXT).read_bytes(), 17, 17)[: self.rows + 3000]
        recurrent = nn.GRU(32, 96, bias=False, batch_first=True)
        self.model = nn.ModuleList([nn.Embedding(128, 32), recurrent, nn.Linear(96, 128, bias=False)])
        self.optimizer = torch.optim.Muon(self.model.parameters(), 0.16)

    def loss(self, rows: Rows) -> Tensor:
        tokens = self.text[rows]
        hidden, _ = self.model[1](self.model[0](tokens[:, :-1]))
        return functional.cross_entropy(self.model[2](hidden).flatten(0, 1), tokens[:, 1:].flatten())


@cache
def _read_decoder() -> tuple[Any, Any, Tensor]:
    """Return the pretrained decoder, its tokenizer, and pieces (n, 16) of Shakespeare's tokens."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(_DECODER)
    tokens = tokenizer((data_folder() / TEXT).read_text()[:200_000], return_tensors="pt")["input_ids"][0]
    model = AutoModelForCausalLM.from_pretrained(_DECODER, dtype=torch.float32)
    return model, tokenizer, shuffle(tokens.unfold(0, 16, 16))


class Adapters(Workload):
    """TRL's `SFTTrainer` fine-tunes the pretrained Pythia-14M, with LoRA of rank 8 in all its blocks.

    Data: 960 pieces of Shakespeare with 16 tokens
    Parameters: 98,304
    Optimizer: AdamW, rate 0.002, clipping
    Schedule: warm-up, linear
    Steps: 60
    Batch: 16
    Metric: cross-entropy
    """

    batch, epochs, rows, clip = 16, 1, 960, 1.0

    def __init__(self) -> None:
        from peft import LoraConfig, get_peft_model

        seed = torch.initial_seed()
        pretrained, self.tokenizer, self.tokens = _read_decoder()
        torch.manual_seed(seed)
        adapters = LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM")
        self.model = get_peft_model(copy.deepcopy(pretrained), adapters).train()
        trained = [each for each in self.model.parameters() if each.requires_grad]
        self.optimizer = torch.optim.AdamW(trained, 2e-3, weight_decay=0.0)

    def loss(self, rows: Rows) -> Tensor:
        return self.model(self.tokens[rows], labels=self.tokens[rows], use_cache=False).loss

    def metric(self) -> Tensor:
        parts = torch.arange(self.rows, self.rows + 320).split(4)  # the logits of all would take 1 GB
        return torch.stack([self.loss(each) for each in parts]).mean()

    def make_trainer(self, padding: Padding, **arguments: Any) -> Any:
        """Return the script's trainer, given some of its `TrainingArguments`."""
        from datasets import Dataset
        from trl import SFTConfig, SFTTrainer

        class Padded(SFTTrainer):
            def compute_loss(self, *inputs: Any, **settings: Any) -> Tensor:
                return padding.forward(super().compute_loss, *inputs, **settings)

        data = Dataset.from_dict({"input_ids": self.tokens[: self.rows].tolist()})
        config = SFTConfig(**arguments, bf16=False, gradient_checkpointing=False)
        return Padded(self.model, config, train_dataset=data, processing_class=self.tokenizer)
