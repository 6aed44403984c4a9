"""The task `language_model` on a saved model, compared with `transformers` on each document alone."""

import json
from typing import NamedTuple

import torch
from torch.nn import functional

from quorate.core.errors import RecipeError
from quorate.tasks.language.generation import Continuation, OneMachine, Sampling
from quorate.tasks.language.pretrained import Lora
from quorate.tasks.language.rows import Held
from quorate.tasks.language_model import language_model

LENGTH, NEW_TOKENS = 20, 6
TEXTS = ["the quick brown fox.", "a red hat", "wet cats", "no", "a big dog barks"]
PROMPTS = ["the quick", "nine"]  # one is longer than a window, and the other outgrows it


class Verdict(NamedTuple):
    """How an architecture that is equal to `transformers` is computed."""

    is_packed: bool
    has_cache: bool
    is_divisible: bool
    as_generate: bool
    needs_targets: bool


class Divided:
    """Three machines in a row: the ends, the first block, and the others."""

    def __init__(self, build):
        ends = build(held=Held(frozenset(), True)).eval()
        self.count, self.ends = ends.blocks, OneMachine(ends)
        self.stages = [(0, 1), (1, self.count)] if self.count else []
        self.workers = [OneMachine(build(held=Held(frozenset(range(*each)), False)).eval()) for each in self.stages]

    def logits(self, tokens, rows):
        x = self.ends.compute(tokens, rows, 0, 0)
        for worker, stage in zip(self.workers, self.stages, strict=True):
            x = worker.compute(x, rows, *stage)
        return self.ends.compute(x, rows, self.count)


def compare(folder, data):
    """Assert that loss, gradient, learnt tokens and greedy texts are those of `transformers`.

    Raises:
        RecipeError: if the model is refused.
    """
    import transformers

    task = make_task(folder, data)
    model, reference = task.model(), transformers.AutoModelForCausalLM.from_pretrained(folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    documents = [torch.tensor([*tokenizer(text)["input_ids"], tokenizer.eos_token_id]) for text in TEXTS]
    x, y = task.train.x, task.train.y
    assert len(x) < len(TEXTS), "documents share sequences"
    assert sorted(x[:, 1:][y > 0].tolist()) == sorted(torch.cat([each[1:] for each in documents]).tolist())
    compare_training(task, model, reference, documents)

    prompts = [tokenizer(text)["input_ids"] for text in PROMPTS]
    expected = write(model.eval(), OneMachine(model), prompts)
    try:
        as_generate = expected == [generate(reference, each) for each in prompts]
    except Exception:
        as_generate = False
    if not as_generate:  # `generate` contradicts the model's own forward pass, by which it was trained
        assert expected == [generate_plainly(reference, each) for each in prompts], "other greedy texts"
    try:
        divided = Divided(task.model)
    except RecipeError:
        divided = None
    if is_divisible := bool(divided and divided.count):
        assert write(model, divided, prompts) == expected, "other greedy texts on several machines"

    task, needs_targets = make_task(folder, data, lora=Lora(r=2)), False
    try:
        adapted = task.model()
    except RecipeError as error:
        if "in_proj" not in error.hint:
            raise
        adapted, needs_targets = make_task(folder, data, lora=Lora(r=2, targets=("in_proj",))).model(), True
    with torch.no_grad():
        for name, each in adapted.named_parameters():
            if "lora_B" in name:
                each.normal_(0, 0.02, generator=torch.Generator().manual_seed(0))
    try:
        compare_training(task, adapted, adapted.model, documents)
    except RecipeError as error:
        raise AssertionError(f"it is refused with adapters only: {error}") from error
    return Verdict(model.path_note is None, not model.generation_notes, is_divisible, as_generate, needs_targets)


def make_task(folder, data, **more):
    (data / "texts.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in TEXTS))
    return language_model(file="texts.jsonl", test_file="texts.jsonl", data=data, model=folder, length=LENGTH, **more)


def compare_training(task, model, reference, documents):
    loss = task.loss(model(task.train.x), task.train.y)
    counts = [len(each) - 1 for each in documents]
    expected = sum(count * own_loss(reference, each) for count, each in zip(counts, documents, strict=True))
    expected = expected / sum(counts)
    assert torch.isclose(loss, expected, rtol=2e-5, atol=0), f"loss {loss.item()}, not {expected.item()}"
    ours, theirs = gradient(loss, model), gradient(expected, reference)
    assert (ours - theirs).norm() < 1e-3 * theirs.norm(), f"gradient off by {(ours - theirs).norm() / theirs.norm()}"


def own_loss(reference, tokens):
    """Return the model's own loss; or that of the next tokens, if it expects labels that the caller has shifted."""
    try:
        output = reference(input_ids=tokens[None], labels=tokens[None], use_cache=False)
    except ValueError:  # its loss needs an image
        output = reference(input_ids=tokens[None], use_cache=False)
    logits = output.logits[0].float()
    if output.loss is None or torch.isclose(output.loss, functional.cross_entropy(logits, tokens), rtol=1e-6):
        return functional.cross_entropy(logits[:-1], tokens[1:])
    return output.loss


def gradient(loss, model):
    trained = [each for each in model.parameters() if each.requires_grad]
    return torch.cat([each.flatten() for each in torch.autograd.grad(loss, trained, materialize_grads=True)])


def generate(reference, prompt, count=NEW_TOKENS):
    x = torch.tensor([prompt])
    found = reference.generate(x, attention_mask=torch.ones_like(x), max_new_tokens=count, do_sample=False)
    return found[0, len(prompt) :].tolist()


@torch.no_grad()
def generate_plainly(reference, prompt):
    text = list(prompt)
    while len(text) < len(prompt) + NEW_TOKENS and text[-1] != 0:
        text.append(int(reference(input_ids=torch.tensor([text]), use_cache=False).logits[0, -1].argmax()))
    return text[len(prompt) :]


def write(model, computer, prompts, count=NEW_TOKENS):
    """Return the tokens of greedy texts that share their steps, as in a server."""
    sampling, found = Sampling(count, temperature=0), [[] for _ in prompts]
    texts = [Continuation(model, number + 1, each, sampling) for number, each in enumerate(prompts)]
    while live := [each for each in texts if not each.over]:
        rows = [each.rows for each in live]
        logits = computer.logits(torch.tensor([token for each in live for token in each.new]), rows)
        for each, row in zip(live, logits, strict=True):
            if (token := each.add(row)) is not None:
                found[each.text - 1].append(token)
    return found
