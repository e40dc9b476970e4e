"""The table of families says "yes" only where a chat works, and the check of chats notices one that does not."""

import pytest

from benchmarks.families import chat_formats, chats
from benchmarks.families.__main__ import markdown
from benchmarks.families.chat_formats import FORMATS, ChatFormat

TEMPLATE = (
    "{{ tools | tojson }}{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}"
    "{% for call in m.tool_calls %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}<|im_end|>"
    "{% endfor %}{{ '<|im_start|>assistant\n' if add_generation_prompt }}"
)


def test_only_a_type_whose_chat_works_is_bold():
    row = {"type": "t", "whole": "equal", "stages": "refused: why"}
    lines = markdown([{**row, "chat": chat} for chat in ("yes: Qwen3", "not checked", "no: marks")]).splitlines()
    assert lines[2:] == ["| **t** (Qwen3), t, t (chat: no: marks) | equal | refused | why |"]


def test_types_share_a_line_only_if_their_results_and_reasons_are_the_same():
    row = {"whole": "equal", "stages": "equal", "batch": "1.05", "chat": "not checked"}
    others = {"c": {"stages": "refused: why"}, "d": {"stages": "refused: other"}, "e": {"batch": "wrong: logits"}}
    lines = markdown([{**row, "type": name, **others.get(name, {})} for name in "abcde"]).splitlines()
    assert lines[2:] == [
        "| a, b | equal | equal |  |",
        "| e | equal | equal | batches are wrong: logits |",
        "| d | equal | refused | other |",
        "| c | equal | refused | why |",
    ]


@pytest.mark.parametrize(
    ("old", "new", "found"),
    [("", "", "yes"), ("tool_call>", "act>", "wrong: it: a call gives"), ("<|im_end|>", "<|over|>.", "wrong: it: an")],
)
def test_unknown_marks_and_a_missed_end_are_found(tmp_path, monkeypatch, old, new, found):
    (tmp_path / "it.jinja").write_text(TEMPLATE.replace(old, new))
    monkeypatch.setattr(chat_formats, "FOLDER", tmp_path)
    assert chats.check(ChatFormat("it", "it", "", ""), gguf=True).startswith(found)


@pytest.mark.long
@pytest.mark.parametrize("gguf", [False, True])
def test_no_family_chats_wrongly(gguf, monkeypatch):
    monkeypatch.delenv("PIP_NO_INDEX")
    chat_formats.download_templates()
    assert [result for each in FORMATS if (result := chats.check(each, gguf)).startswith("wrong")] == []
