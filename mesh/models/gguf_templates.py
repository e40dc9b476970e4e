"""Chat templates for the families whose GGUF files in ollama's store have none. ollama has theirs in Go."""

from typing import Final

#: Takes the system message out of `messages`, and defines `called`: the name of the tool that gave a result.
_COMMON: Final = r"""
{%- set system = messages[0].content if messages[0].role in ('system', 'developer') else none %}
{%- set chat = messages if system is none else messages[1:] %}
{%- if chat | rejectattr('role', 'in', ('user', 'assistant', 'tool')) | list %}
  {{- raise_exception('after the first message the roles are user, assistant and tool') }}
{%- endif %}
{%- macro called(at) %}
  {%- set calls = (chat[:at] | selectattr('tool_calls') | list)[-1].tool_calls %}
  {{- (calls | selectattr('id', 'eq', chat[at].tool_call_id) | list or calls)[0].function.name }}
{%- endmacro %}"""

_GEMMA3: Final = r"""
{{- bos_token }}
{%- for m in chat %}
  {{- raise_exception('user and assistant must take turns') if m.role != loop.cycle('user', 'assistant') }}
  {{- '<start_of_turn>' ~ loop.cycle('user', 'model') ~ '\n' ~ (system ~ '\n\n' if system and loop.first) }}
  {{- m.content | trim ~ '<end_of_turn>\n' }}
{%- endfor %}
{{- '<start_of_turn>model\n' if add_generation_prompt }}"""

_GEMMA4: Final = r"""
{%- macro value(v, is_schema=false) %}
  {%- if v is mapping %}{{ '{' }}
    {%- for key, each in v | dictsort %}
      {{- key ~ ':' ~ value(each | upper if is_schema and key == 'type' and each is string else each, is_schema) }}
      {{- ',' if not loop.last }}
    {%- endfor %}{{ '}' }}
  {%- elif v is string %}<|"|>{{ v }}<|"|>
  {%- elif v is sequence %}[{% for each in v %}{{ value(each, is_schema) ~ (',' if not loop.last) }}{% endfor %}]
  {%- else %}{{ v | tojson }}{% endif %}
{%- endmacro %}
{{- bos_token }}
{%- if system or tools or enable_thinking %}
  {{- '<|turn>system\n' ~ ('<|think|>\n' if enable_thinking) ~ (system or '') | trim }}
  {%- for f in (tools or []) | map(attribute='function') %}<|tool>declaration:{{ f.name }}
    {{- value({'description': f.description or '', 'parameters': f.parameters or {}}, true) }}<tool|>
  {%- endfor %}{{ '<turn|>\n' }}
{%- endif %}
{%- for m in chat %}
  {%- set is_open = not loop.first and (loop.previtem.role == 'tool' or loop.previtem.tool_calls) %}
  {%- if m.role == 'user' %}{{ ('<turn|>\n' if is_open) ~ '<|turn>user\n' ~ m.content | trim ~ '<turn|>\n' }}
  {%- elif m.role == 'tool' %}
    {{- '<|tool_response>response:' ~ called(loop.index0) ~ value({'value': m.content}) }}<tool_response|>
  {%- else %}{{ '<|turn>model\n' if not is_open }}
    {%- if m.tool_calls and m.reasoning_content and 'user' not in chat[loop.index:] | map(attribute='role') %}
      {{- '<|channel>thought\n' ~ m.reasoning_content ~ '\n<channel|>' }}
    {%- endif %}{{ m.content | trim }}
    {%- for each in m.tool_calls %}<|tool_call>call:{{ each.function.name ~ value(each.function.arguments) }}
      {{- '<tool_call|>' }}
    {%- else %}{{ '<turn|>\n' }}{% endfor %}
  {%- endif %}
{%- endfor %}
{%- set begins_turn = add_generation_prompt and messages[-1].role != 'tool' %}
{{- '<|turn>model\n' if begins_turn }}"""

_HARMONY: Final = r"""
{%- macro typed(s) %}
  {%- if s.enum %}{{ s.enum | map('tojson') | join(' | ') }}
  {%- elif s.anyOf or s.oneOf %}
    {%- for each in s.anyOf or s.oneOf %}{{ typed(each) ~ (' | ' if not loop.last) }}{% endfor %}
  {%- elif s.type == 'array' %}{{ typed(s.get('items', {})) }}[]
  {%- elif s.properties %}{{ '{\n' }}
    {%- for name, each in s.properties.items() %}
      {{- ('// ' ~ each.description ~ '\n' if each.description) ~ name ~ ('?' if name not in (s.required or [])) }}
      {{- ': ' ~ typed(each) ~ (', // default: ' ~ each.default | tojson if each.default is defined) ~ ',\n' }}
    {%- endfor %}{{ '}' }}
  {%- else %}{{ (s.type if s.type is string else s.type | join(' | ') or 'any') | replace('integer', 'number') }}
  {%- endif %}
{%- endmacro -%}
<|start|>system<|message|>You are ChatGPT, a large language model trained by OpenAI.
Knowledge cutoff: 2024-06
Current date: {{ strftime_now('%Y-%m-%d') }}

Reasoning: {{ reasoning_effort or 'medium' }}

# Valid channels: analysis, commentary, final. Channel must be included for every message.
{{- "\nCalls to these tools must go to the commentary channel: 'functions'." if tools }}<|end|>
{%- if system or tools %}<|start|>developer<|message|>{{ '# Instructions\n\n' ~ system ~ '\n\n' if system }}
  {%- for f in (tools or []) | map(attribute='function') %}
    {{- '# Tools\n\n## functions\n\nnamespace functions {\n\n' if loop.first }}
    {{- '// ' ~ (f.description or '') ~ '\ntype ' ~ f.name ~ ' = (' }}
    {{- ('_: ' ~ typed(f.parameters) if f.parameters and f.parameters.properties) ~ ') => any;\n\n' }}
    {{- '} // namespace functions' if loop.last }}
  {%- endfor %}<|end|>
{%- endif %}
{%- for m in chat %}
  {%- if m.role == 'tool' %}<|start|>functions.{{ called(loop.index0) }} to=assistant
    {{- '<|channel|>commentary<|message|>' ~ m.content | tojson }}<|end|>
  {%- elif m.tool_calls %}
    {%- set is_answered = 'assistant' in chat[loop.index:] | rejectattr('tool_calls') | map(attribute='role') %}
    {%- set thought, f = m.content or m.thinking, m.tool_calls[0].function %}
    {{- '<|start|>assistant<|channel|>analysis<|message|>' ~ thought ~ '<|end|>' if thought and not is_answered }}
    {{- '<|start|>assistant to=functions.' ~ f.name }}<|channel|>commentary json<|message|>
    {{- f.arguments | tojson }}<|call|>
  {%- else %}<|start|>{{ m.role ~ ('<|channel|>final' if m.role == 'assistant') }}<|message|>{{ m.content }}<|end|>
  {%- endif %}
{%- endfor %}
{{- '<|start|>assistant' if add_generation_prompt }}"""

GEMMA3, GEMMA4_SMALL, HARMONY = (_COMMON + each for each in (_GEMMA3, _GEMMA4, _HARMONY))
#: The models above E4B expect an empty thought where they are not to think.
GEMMA4: Final = GEMMA4_SMALL + r"{{ '<|channel>thought\n<channel|>' if begins_turn and not enable_thinking }}"
