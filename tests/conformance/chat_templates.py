"""Chat templates that follow the documented formats of common families of models. None is a copy of a published one."""

from typing import NamedTuple


class Family(NamedTuple):
    """A template, its special tokens, and the one that the tokenizer calls its end."""

    template: str
    special: tuple[str, ...] = ()
    eos: str = "</s>"


def _template(*lines):
    return "".join(lines)


_ALTERNATE = _template(
    "{% set system = messages[0].content if messages[0].role == 'system' else '' %}",
    "{% set turns = messages[1:] if messages[0].role == 'system' else messages %}",
    "{% for m in turns %}{% if m.role != ['user', 'assistant'][loop.index0 % 2] %}",
    "{{ raise_exception('Roles must alternate') }}{% endif %}{% endfor %}",
)
_IM = ("<|im_start|>", "<|im_end|>")
_IM_PROMPT = "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
_IM_TOOLS = "{% if tools %}{{ '<|im_start|>system\nTools: ' + tools | tojson + '<|im_end|>\n' }}{% endif %}"
_IM_CALLS = _template(
    "{% for c in m.tool_calls or [] %}{{ '\n' if m.content or not loop.first else '' }}",
    """{{ '<tool_call>\n{"name": "' + c.function.name + '", "arguments": ' + c.function.arguments | tojson }}""",
    "{{ '}\n</tool_call>' }}{% endfor %}",
)
_IM_RESULT = "{{ '<|im_start|>user\n<tool_response>\n' + m.content + '\n</tool_response><|im_end|>\n' }}"

FAMILIES = {
    "chatml": Family(
        _template(
            "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' + m.content + '<|im_end|>\n' }}{% endfor %}",
            _IM_PROMPT,
        ),
        _IM,
    ),
    "marked": Family(
        _template(
            "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' }}{% if m.role == 'assistant' %}",
            "{% generation %}{{ m.content + '<|im_end|>\n' }}{% endgeneration %}",
            "{% else %}{{ m.content + '<|im_end|>\n' }}{% endif %}{% endfor %}",
            _IM_PROMPT,
        ),
        _IM,
    ),
    "qwen2.5": Family(  # has a system message of its own, and tools
        _template(
            "{% if messages[0].role != 'system' %}{{ '<|im_start|>system\nYou help.<|im_end|>\n' }}{% endif %}",
            _IM_TOOLS,
            "{% for m in messages %}{% if m.role == 'tool' %}" + _IM_RESULT + "{% else %}",
            "{{ '<|im_start|>' + m.role + '\n' + (m.content or '') }}" + _IM_CALLS + "{{ '<|im_end|>\n' }}",
            "{% endif %}{% endfor %}",
            _IM_PROMPT,
        ),
        _IM,
        "<|im_end|>",
    ),
    "qwen3": Family(  # keeps reasoning only after the last question, and gives the last answer an empty one
        _template(
            _IM_TOOLS,
            "{% set last = namespace(question=0) %}{% for m in messages %}",
            "{% if m.role == 'user' %}{% set last.question = loop.index0 %}{% endif %}{% endfor %}",
            "{% for m in messages %}{% if m.role == 'tool' %}" + _IM_RESULT + "{% else %}",
            "{{ '<|im_start|>' + m.role + '\n' }}{% set text = m.content %}{% if m.role == 'assistant' %}",
            "{% set inline = text.split('</think>')[0].split('<think>')[-1] if '</think>' in text else '' %}",
            "{% set why = m.reasoning_content or inline %}{% set text = text.split('</think>')[-1].lstrip('\n') %}",
            "{% if loop.index0 > last.question and (loop.last or why) %}",
            "{{ '<think>\n' + why.strip('\n') + '\n</think>\n\n' }}{% endif %}{% endif %}",
            "{{ text }}" + _IM_CALLS + "{{ '<|im_end|>\n' }}{% endif %}{% endfor %}",
            "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}",
            "{% if enable_thinking is false %}{{ '<think>\n\n</think>\n\n' }}{% endif %}{% endif %}",
        ),
        _IM,
        "<|im_end|>",
    ),
    "llama2": Family(  # folds the system message into the first question, and has no generation prompt
        _template(
            _ALTERNATE,
            "{% for m in turns %}{% if m.role == 'user' %}",
            "{% set head = '<<SYS>>\n' + system + '\n<</SYS>>\n\n' if system and loop.first else '' %}",
            "{{ bos_token + '[INST] ' + (head + m.content) | trim + ' [/INST]' }}",
            "{% else %}{{ ' ' + m.content | trim + ' ' + eos_token }}{% endif %}{% endfor %}",
        )
    ),
    "llama3": Family(  # writes the date, trims, and closes a call of a tool with a token of its own
        _template(
            "{% macro head(role) %}{{ '<|start_header_id|>' + role + '<|end_header_id|>\n\n' }}{% endmacro %}",
            "{% set today = strftime_now('%d %b %Y') if strftime_now is defined else 'unknown' %}",
            "{{ bos_token + head('system') + 'Today Date: ' + today + '\n\n' + (tools | tojson if tools else '') }}",
            "{{ messages[0].content | trim if messages[0].role == 'system' else '' }}<|eot_id|>",
            "{% for m in messages if m.role != 'system' %}{% if 'tool_calls' in m %}",
            "{% if m.tool_calls | length != 1 %}{{ raise_exception('One call at a time') }}{% endif %}",
            "{% set f = m.tool_calls[0].function %}",
            """{{ head('assistant') + '{"name": "' + f.name + '", "parameters": ' + f.arguments | tojson + '}' }}""",
            "<|eom_id|>{% elif m.role == 'tool' %}{{ head('ipython') + m.content | tojson }}<|eot_id|>",
            "{% else %}{{ head(m.role) + m.content | trim }}<|eot_id|>{% endif %}{% endfor %}",
            "{% if add_generation_prompt %}{{ head('assistant') }}{% endif %}",
        ),
        ("<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>", "<|eom_id|>"),
    ),
    "mistral": Family(  # moves the system message to the last question, and the tools before it
        _template(
            "{% set system = messages[0].content + '\n\n' if messages[0].role == 'system' else '' %}",
            "{% set last = namespace(question=0) %}{% for m in messages %}",
            "{% if m.role == 'user' %}{% set last.question = loop.index0 %}{% endif %}{% endfor %}",
            "{{ bos_token }}{% for m in messages %}{% set is_last = loop.index0 == last.question %}",
            "{% if m.role == 'user' %}{% if tools and is_last %}[AVAILABLE_TOOLS] {{ tools | tojson }}",
            "[/AVAILABLE_TOOLS]{% endif %}{{ '[INST] ' + (system if is_last else '') + m.content + '[/INST]' }}",
            "{% elif m.tool_calls %}{{ '[TOOL_CALLS] ' + m.tool_calls | map(attribute='function') | list | tojson }}",
            "{{ eos_token }}{% elif m.role == 'assistant' %}{{ ' ' + m.content | trim + eos_token }}",
            "{% elif m.role == 'tool' %}{{ '[TOOL_RESULTS] ' + m.content + '[/TOOL_RESULTS]' }}{% endif %}{% endfor %}",
        ),
        ("[INST]", "[/INST]", "[TOOL_CALLS]", "[TOOL_RESULTS]", "[/TOOL_RESULTS]"),
    ),
    "gemma": Family(  # calls the assistant `model`, and its end of turn is not the tokenizer's end
        _template(
            _ALTERNATE,
            "{{ bos_token }}{% for m in turns %}{{ '<start_of_turn>' + ['user', 'model'][loop.index0 % 2] + '\n' }}",
            "{{ (system + '\n\n' if system and loop.first else '') + m.content | trim + '<end_of_turn>\n' }}",
            "{% endfor %}{% if add_generation_prompt %}{{ '<start_of_turn>model\n' }}{% endif %}",
        ),
        ("<start_of_turn>", "<end_of_turn>"),
    ),
    "phi3": Family(  # adds the tokenizer's end after the last message, and skips other roles
        _template(
            "{% for m in messages if m.role in ('system', 'user', 'assistant') %}",
            "{{ '<|' + m.role + '|>\n' + m.content + '<|end|>\n' }}{% endfor %}",
            "{{ '<|assistant|>\n' if add_generation_prompt else eos_token }}",
        ),
        ("<|system|>", "<|user|>", "<|assistant|>", "<|end|>"),
    ),
    "zephyr": Family(  # its headers are ordinary text
        _template(
            "{% for m in messages %}{{ '<|' + m.role + '|>\n' + m.content + eos_token + '\n' }}{% endfor %}",
            "{% if add_generation_prompt %}{{ '<|assistant|>\n' }}{% endif %}",
        )
    ),
    "deepseek-r1": Family(  # removes all reasoning, opens it in the prompt, and takes arguments as a text
        _template(
            "{{ bos_token }}{% for m in messages %}{% if m.role == 'system' %}{{ m.content }}",
            "{% elif m.role == 'user' %}{{ '<|User|>' + m.content }}",
            "{% elif m.role == 'tool' %}{{ '<|output|>' + m.content + '<|/output|>' }}",
            "{% else %}{{ '' if loop.index0 and loop.previtem.role == 'tool' else '<|Assistant|>' }}",
            "{{ (m.content or '').split('</think>')[-1] }}{% for c in m.tool_calls or [] %}",
            "{{ '<|call|>' + c.function.name + '\n' + c.function.arguments + '<|/call|>' }}{% endfor %}",
            "{{ eos_token }}{% endif %}{% endfor %}",
            "{% if add_generation_prompt and messages[-1].role != 'tool' %}{{ '<|Assistant|><think>\n' }}{% endif %}",
        ),
        ("<|User|>", "<|Assistant|>", "<|call|>", "<|/call|>", "<|output|>", "<|/output|>"),
    ),
    "harmony": Family(  # has channels, and closes the last answer with another token than earlier ones
        _template(
            "{% for m in messages %}{{ '<|start|>' + m.role }}{% if m.role == 'assistant' %}",
            "{% set is_last = loop.last and not add_generation_prompt %}{% if is_last and m.reasoning_content %}",
            "{{ '<|channel|>analysis<|message|>' + m.reasoning_content + '<|end|><|start|>assistant' }}{% endif %}",
            "{{ '<|channel|>final<|message|>' + m.content + ('<|return|>' if is_last else '<|end|>') }}",
            "{% else %}{{ '<|message|>' + m.content + '<|end|>' }}{% endif %}{% endfor %}",
            "{% if add_generation_prompt %}<|start|>assistant{% endif %}",
        ),
        ("<|start|>", "<|channel|>", "<|message|>", "<|end|>"),
        "<|return|>",
    ),
}
