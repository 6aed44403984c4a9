"""A tiny random model of any causal architecture of `transformers`, made by shrinking its default configuration."""

import re

import torch

WINDOW = 6
_VOCABULARY, _LAYERS, _MOST_PARAMETERS = 128, 4, 5_000_000
_DEPTH = r"(num_hidden|num|n|decoder|encoder|num_decoder|num_encoder)_layers?|num_blocks"

_SIZES = {  # the first pattern that matches the whole name of a setting applies
    r"n_(input|output|recurrent)_layers|num_layers_per_stack|max_window_layers|num_kv_shared_layers": 2,
    r".*vocab_size(_base|_per_layer_input)?|.*_vocab": _VOCABULARY,
    r"max_position_embeddings|n_positions|n_ctx|max_seq_len|max_target_positions|context_length": 128,
    r".*window(_size|_len)?|attention_chunk_size|local_attention|floor_scale|index_topk|rel_extent": WINDOW,
    r"(mamba_)?chunk_size|indexer_budget": 8,
    r".*(key_value|kv|key)_heads|num_query_groups": 2,
    r".*heads|n_head": 4,
    r"qk_(nope|rope)_head_dim|rotary_dim": 8,
    r"qk_head_dim|.*head_?dim|.*d_head|dim_head|d_kv|kv_channels|attention_head_size": 16,
    r"hidden_size(_global)?|d_model|n_embd|emb_dim|embedding_dim|.*embedding_size|word_embed_proj_dim|lru_width": 64,
    r"attention_hidden_size|input_size|.*_embed_dim": 64,
    r".*intermediate_size(_mlp)?|.*ffn_dim|.*ffn_hidden_size|d_ff|dff|dim_ff|d_inner|feed_forward_size": 32,
    r".*rank|.*state_size|mamba_d_state|hidden_size_per_layer_input|router_hidden_size|prompt_mid_dim": 16,
    r"(num|num_local|n_routed|moe_num)_experts|zero_expert_num": 4,
    r"num_experts_per_tok(en)?|moe_k|moe_topk": 2,
    r"n_groups?|num_expert_group|topk_group|first_k_dense_replace|o_groups": 1,
}
_MAMBA = {"mamba_n_heads": 8, "mamba_d_head": 16}
_EXPERTS = {"n_routed_experts": 4, "n_shared_experts": 1, "num_experts_per_tok": 2}
_HYBRID = {"attn_layer_period": 2, "attn_layer_offset": 1}
_SPECIAL = {  # settings that depend on each other, or that have no default
    "bamba": _MAMBA | {"attn_layer_indices": [1, 3]},
    "blenderbot": {"encoder_layers": _LAYERS},
    "deepseek_v2": _EXPERTS,
    "dbrx": {"attn_config": {"kv_n_heads": 2, "rope_theta": 1e4, "clip_qkv": 8.0}},
    "dory": {"num_hidden_layers": 6, "layer_types": None, "mlp_layer_types": None},
    "dots1": _EXPERTS,
    "falcon_h1": _MAMBA | {"mamba_d_ssm": 128},
    "gpt_neo": {"attention_types": [[["global", "local"], 2]]},
    "granitemoehybrid": _MAMBA | {"layer_types": ["linear_attention", "full_attention"] * 2},
    "hrm_text": {"num_hidden_layers": 4, "num_layers_per_stack": 1, "H_cycles": 2, "L_cycles": 1},
    "jamba": _HYBRID,
    "kolibri1_1": {"index_layers": [1, 3], "index_num_heads": 1},
    "lfm2": {"layer_types": ["conv", "full_attention"] * 2},
    "lfm2_moe": {"layer_types": ["conv", "full_attention"] * 2},
    "mamba2": {"num_heads": 8},
    "nemotron": {"num_key_value_heads": 2},
    "qwen4_exp": {"indexer_n_heads": 4, "indexer_kv_heads": 1, "indexer_head_dim": 16}
    | {"indexer_budget": 8, "indexer_compress_ratio": 2},
    "xlm": {"causal": True},
    "xmod": {"default_language": "en_XX"},
    "zamba": _HYBRID | {"attention_hidden_size": 128, "attention_head_dim": 32},
    "zamba2": {"attention_hidden_size": 128, "attention_head_dim": 32, "mamba_headdim": 32, "hybrid_layer_ids": [1, 3]},
}


def list_architectures():
    """Return the model types that `AutoModelForCausalLM` knows."""
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

    return sorted(MODEL_FOR_CAUSAL_LM_MAPPING_NAMES)


def save_tiny(folder, kind, dtype=torch.float32, **settings):
    """Write a model and a tokenizer of single characters, and return the folder's name.

    Args:
        settings: of the text model's configuration, in place of the shrunken ones.
    """
    import transformers
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    default = transformers.AutoConfig.for_model(kind)
    values = _shrink(default.to_dict(), _count_layers(kind, default.get_text_config().to_dict()))
    text = values.get("text_config", values)
    text.update(_SPECIAL.get(kind.removesuffix("_text"), {}) | settings)
    config = type(default).from_dict(values)
    with torch.device("meta"):
        count = transformers.AutoModelForCausalLM.from_config(config).num_parameters()
    if count > _MOST_PARAMETERS:
        raise ValueError(f"it still has {count:,} parameters")
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.manual_seed(0)
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float32)
        for each in model.parameters():  # large, and nowhere 0, so that a leak shows
            if each.is_floating_point():
                each.normal_(0, 0.1) if each.dim() > 1 else each.add_(0.05 * torch.randn_like(each))
    model.to(dtype).save_pretrained(folder)
    letters = ["<end>", "<unknown>", "<begin>", *sorted(pre_tokenizers.ByteLevel.alphabet())[:94], "Ġ", "Ċ"]
    transformers.AutoModelForCausalLM.from_pretrained(folder)  # some classes can't load what they have saved
    tokenizer = Tokenizer(models.BPE({each: number for number, each in enumerate(letters)}, [], unk_token="<unknown>"))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    special = {"eos_token": "<end>", "unk_token": "<unknown>", "model_max_length": 128}
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special).save_pretrained(folder)
    return str(folder)


def _count_layers(kind, values):
    """Return 2, or more for a model with more kinds of layers, or with settings that refer to certain ones."""
    lists = [each for name, each in values.items() if name.endswith(("_types", "_type")) and isinstance(each, list)]
    has_many = any(len(set(map(str, each))) > 2 for each in lists)
    refers = any(
        each and re.search("layer_(id|index)|shared_layers|_layer_(period|freq)", name) for name, each in values.items()
    )
    return _LAYERS if has_many or refers or kind.removesuffix("_text") in _SPECIAL else 2


def _shrink(values, layers):
    """Return the values of a configuration, and of those within it, with small sizes."""
    depth = next((each for name, each in values.items() if re.fullmatch(_DEPTH, name) and each), None)
    small = {
        name: _shrink_value(name, each, depth, layers) for name, each in values.items() if name != "per_layer_config"
    }
    if own := "layer_types" in values and values.get("per_layer_config"):  # the settings of each kind of layer
        of_kind = {values["layer_types"][int(number)]: _shrink(each, layers) for number, each in own.items()}
        small["per_layer_config"] = {at: of_kind[its] for at, its in enumerate(small["layer_types"]) if its in of_kind}
    if "head_dim" in small and small["head_dim"] is None:
        small["head_dim"] = 16
    if {"qk_rope_head_dim", "num_attention_heads"} <= small.keys():  # latent attention has keys for every head
        small["num_key_value_heads"] = small["num_attention_heads"]
        if values.get("head_dim") == values["qk_rope_head_dim"]:
            small["head_dim"] = small["qk_rope_head_dim"]
    return small


def _shrink_value(name, value, depth, layers):
    if isinstance(value, dict):
        return value if name in ("id2label", "label2id") else _shrink(value, layers)
    if name == "is_decoder":
        return True
    if re.search("token_(id|index)$", name) and (value is not None or name == "eos_token_id"):
        return {"eos_token_id": 0, "pad_token_id": 1, "bos_token_id": 2}.get(name, _VOCABULARY - 1)
    if isinstance(value, list | tuple) and len(value) == depth:
        return [_shrink_value(name, each, None, layers) for each in _pick_layers(list(value), layers)]
    if type(value) is int and re.fullmatch(_DEPTH, name):
        return min(value, layers)
    if type(value) is int:
        return next((min(value, size) for pattern, size in _SIZES.items() if re.fullmatch(pattern, name)), value)
    return value


def _pick_layers(kinds, layers):
    """Return the entries of a few layers, among which is each kind that fits."""
    if kinds == list(range(len(kinds))):
        return kinds[:layers]
    different = [each for number, each in enumerate(kinds) if each not in kinds[:number]]
    return (different * layers)[: min(layers, len(kinds))]
