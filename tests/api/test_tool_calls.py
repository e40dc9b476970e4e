"""Calls of tools are told from text, however it is cut into tokens."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.api.text.tool_calls import ToolCall, ToolCalls

RAIN, SUN = ToolCall("rain", '{"town": "Bergen"}'), ToolCall("sun", "{}")
RAINS = '{"name": "rain", "arguments": {"town": "Bergen"}}'
ANSWERS = {
    f"<tool_call>\n{RAINS}\n</tool_call>": [RAIN],
    f'I look.\n\n<tool_call>{RAINS}</tool_call>\n<tool_call>{{"name": "sun"}}</tool_call>\n': ["I look.", RAIN, SUN],
    f"<tool_call>{RAINS}</tool_call> Done.": [RAIN, "Done."],
    f"<tool_call>{RAINS}": [RAIN],  # where the end is a special token
    '{"name": "rain", "parameters": {"town": "Bergen"}}; {"name": "sun", "parameters": {}}': [RAIN, SUN],
    f" [{RAINS}]": [RAIN],
    f'[TOOL_CALLS] [{RAINS}, {{"name": "sun"}}]': [RAIN, SUN],
    f"[TOOL_CALLS][{RAINS}": [RAIN],  # a grammar lets it end before the bracket
    f"{RAINS}]": [RAIN],
    '{"name": {"first": "Ada"}}': ['{"name": {"first": "Ada"}}'],
    "[]": ["[]"],
    f"{RAINS}\n</tool_call>": [RAIN],  # where a grammar lets every format end so
    '{"name": "snow", "parameters": {}}': ['{"name": "snow", "parameters": {}}'],
    '{"town": "Bergen"} is JSON': ['{"town": "Bergen"} is JSON'],
    "<tool_call>rain</tool_call> is none": ["<tool_call>rain</tool_call> is none"],
    "1 < 2, <tool> and  <tool_": ["1 < 2, <tool> and  <tool_"],
    " ": [" "],
    "": [],
}


def joined(parts):
    """Texts that follow each other are one."""
    found = []
    for part in parts:
        if isinstance(part, str) and found and isinstance(found[-1], str):
            found[-1] += part
        else:
            found.append(part)
    return found


@pytest.mark.parametrize("answer", ANSWERS)
def test_each_format_is_known(answer):
    reader = ToolCalls(["rain", "sun"])
    assert joined([*reader.push(answer), *reader.finish()]) == ANSWERS[answer]


@given(st.sampled_from(list(ANSWERS)), st.lists(st.integers(0, 100)))
def test_it_does_not_matter_how_an_answer_is_cut(answer, cuts):
    reader, ends = ToolCalls(["rain", "sun"]), sorted({0, len(answer), *(cut for cut in cuts if cut < len(answer))})
    parts = [each for start, end in pairwise(ends) for each in reader.push(answer[start:end])]
    assert joined([*parts, *reader.finish()]) == ANSWERS[answer]


def test_text_is_not_held_back_without_need():
    reader = ToolCalls(["rain"])
    assert reader.push("The sea") == ["The sea"]
    assert reader.push(" is <") == [" is"]
    assert reader.push("b>") == [" <b>"]
