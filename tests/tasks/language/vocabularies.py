"""Small tokenizers of the two common kinds, which are trained on a few sentences."""

from functools import cache

import pytest

TEXT = (
    "Question one. Question two? Question three!\n\nAnswer one. Answer two,  and answer three.\n"
    'Be brief. The weather in Rome is sunny: {"name": "weather", "arguments": {"city": "Rome"}} 12345 aaaa\n'
    "user\nassistant\nmodel\nsystem\ntool\n"
)
KINDS = ("bytes", "sentencepiece")


@cache
def _train(kind):
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors, trainers

    made = Tokenizer(models.BPE(byte_fallback=kind != "bytes"))
    if kind == "bytes":  # as GPT-2's and Qwen's
        made.pre_tokenizer, made.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
        made.post_processor, alphabet = processors.ByteLevel(trim_offsets=True), pre_tokenizers.ByteLevel.alphabet()
    else:  # as Llama 2's: a blank before the text, no splitting into words, and a token that begins a document
        made.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
        made.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.Fuse()])
        made.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 0)])
        alphabet = [*map(chr, range(33, 127)), "\n", "▁", "é", "🙂"]
    settings = {"vocab_size": len(alphabet) + 90, "initial_alphabet": alphabet, "max_token_length": 6}
    trainer = trainers.BpeTrainer(special_tokens=["<s>", "</s>"], show_progress=False, **settings)
    made.train_from_iterator([TEXT] * 2, trainer)
    return made.to_str()


def build_tokenizer(kind, template=None, special=(), eos="</s>"):
    """Return a tokenizer of `transformers`; skip the test without the package."""
    transformers = pytest.importorskip("transformers", reason="needs `pip install -e '.[pretrained]'`")
    from tokenizers import Tokenizer

    made = Tokenizer.from_str(_train(kind))
    made.add_special_tokens([*special, eos])
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=made, bos_token="<s>", eos_token=eos, chat_template=template
    )
