"""Data in its usual formats comes to the tokens that TRL would see, and only answers count for the loss."""

import gzip
import json
import re

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast

from mesh.errors import RequestError
from mesh.training.daemon.owner.spec import TrainingSpec
from mesh.training.learning.examples import example, read
from mesh.training.learning.labels import IGNORED, labelled
from mesh.training.learning.text import PackedRows, batches_of, make, unlearnt
from mesh.training.options import TrainingOptions

CHATML = (
    "{% if tools %}tools: {{ tools | tojson }}\n{% endif %}{% for m in messages %}<start>{{ m.role }}\n"
    "BEFORE{{ m.content }}{% for c in m.tool_calls %}{{ c.function.arguments | tojson }}{% endfor %}<end>AFTER\n"
    "{% endfor %}{% if add_generation_prompt %}<start>assistant\n{% endif %}"
)
PLAIN = CHATML.replace("BEFORE", "").replace("AFTER", "")
#: Writes the last answer otherwise than earlier ones, as Qwen3's does.
THINKING = CHATML.replace("BEFORE", "{% if loop.last and m.role == 'assistant' %}(){% endif %}").replace("AFTER", "")
MARKING = (
    "{% for m in messages %}{% if m.role == 'user' %}Q{{ m.content }}{% else %}"
    "{% generation %}A{{ m.content }}<end>{% endgeneration %}{% endif %}{% endfor %}"
)
#: Ends an answer with the next header, as GLM's does.
UNENDED = "{% for m in messages %}<start>{{ m.role }}:{{ m.content }}{% endfor %}" + (
    "{% if add_generation_prompt %}<start>assistant:{% endif %}"
)
CHAT = [{"role": "user", "content": "q"}, {"role": "assistant", "content": "a"}]


def tokenizer(template=PLAIN, around="<s> $A"):
    """A token for each byte, which puts BOS before a text."""
    special = ["<s>", "<start>", "<end>"]
    vocabulary = {token: at for at, token in enumerate([*special, *sorted(pre_tokenizers.ByteLevel.alphabet())])}
    made = Tokenizer(models.BPE(vocabulary, []))
    made.pre_tokenizer, made.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    made.add_special_tokens(special)
    made.post_processor = processors.TemplateProcessing(around, special_tokens=[("<s>", 0), ("<end>", 2)])
    return PreTrainedTokenizerFast(tokenizer_object=made, bos_token="<s>", eos_token="<end>", chat_template=template)


def seen(row, used=None, **options):
    """The text of a row's tokens, with those that count in brackets."""
    used = used or tokenizer()
    ids, labels = labelled(example(row, "row"), used, **options)
    parts = [
        used.decode(one) if label == IGNORED else f"«{used.decode(one)}»"
        for one, label in zip(ids, labels, strict=True)
    ]
    return "".join(parts).replace("»«", "")


@pytest.mark.parametrize("around", ["<s> $A", "<s> $A <end>"])
@pytest.mark.parametrize("text", ["ab", "ab<end>", "<s>ab"])
def test_a_text_has_one_bos_and_one_eos(text, around):
    assert seen(text, tokenizer(around=around)) == "«<s>ab<end>»"


@pytest.mark.parametrize(
    "row",
    [
        CHAT,
        {"messages": CHAT, "tools": []},
        {"conversations": [{"from": "human", "value": "q"}, {"from": "gpt", "value": "a"}]},
        {"messages": [{"from": "User", "value": "q"}, {"role": "assistant", "content": "a", "tool_calls": None}]},
        {"messages": [{"role": "user", "content": [{"type": "text", "text": "q"}]}, CHAT[1]]},
        {"messages": json.dumps(CHAT)},
        {"prompt": CHAT[:1], "completion": CHAT[1:]},
        {"instruction": "q", "input": "", "output": "a"},
        {"question": "q", "answer": "a"},
    ],
)
def test_every_format_of_a_chat_gives_the_templates_tokens_and_nothing_more(row):
    assert seen(row) == "<start>user\nq<end>\n<start>assistant\n«a<end>\n»"


@pytest.mark.parametrize(
    ("template", "counted"),
    [
        (PLAIN, ["a<end>\n", "a<end>\n"]),
        (THINKING, ["a<end>\n", "()a<end>\n"]),
        (MARKING, ["Aa<end>", "Aa<end>"]),
        (UNENDED, ["a<start>", "a"]),
    ],
)
def test_only_answers_count_and_none_with_a_weight_of_zero(template, counted):
    used = tokenizer(template)
    assert re.findall("«(.*?)»", seen(CHAT * 2, used), re.DOTALL) == counted
    assert re.findall("«(.*?)»", seen([CHAT[0], {**CHAT[1], "weight": 0}, *CHAT], used), re.DOTALL) == counted[1:]
    assert seen(CHAT, used, answers_only=False) == f"«{used.apply_chat_template(CHAT, tokenize=False)}»"


def test_tools_are_shown_and_a_calls_arguments_are_not_quoted_twice():
    call = {"role": "assistant", "content": None, "tool_calls": [{"function": {"name": "f", "arguments": '{"x": 1}'}}]}
    row = {"messages": [CHAT[0], call, {"role": "tool", "content": "r"}], "tools": '[{"name": "f"}]'}
    assert seen(row) == (
        'tools: [{"name": "f"}]\n<start>user\nq<end>\n<start>assistant\n«{"x": 1}<end>\n»<start>tool\nr<end>\n'
    )


def test_of_a_prompt_and_its_completion_the_second_counts():
    assert seen({"prompt": "1+1=", "completion": "2"}) == "<s>1+1=«2<end>»"


LINES = '{"text": "one"}\n{"text": ""}\n\n{"text": "t,wo"}\n'


@pytest.mark.parametrize(
    ("name", "content"),
    [
        *((name, LINES.encode()) for name in ("data.json", "DATA.JSONL", "data.ndjson", "data.txt")),
        ("data.jsonl", LINES.replace("\n", "\r\n").encode("utf-16")),
        ("data.jsonl.gz", gzip.compress(LINES.encode(), mtime=0)),
        ("data.json", json.dumps([{"text": "one"}, {"text": None}, {"text": "t,wo"}], indent=2).encode("utf-8-sig")),
        ("data.json", b'{"data": ["one", "t,wo"]}'),
        ("data.csv", b'id,Text,\n1,one,\n\n2,"t,wo",\n'),
        ("data.csv", b'Export of May\n\nid, text\n1, one\n2, "t,wo"\n'),
        ("data.CSV", b"id;text\r\n1;one\r\n2;t,wo\r\n"),
    ],
)
def test_rows_are_read_however_their_file_was_saved(tmp_path, name, content):
    (tmp_path / name).write_bytes(content)
    assert read(str(tmp_path / name)) == ["one", "t,wo"]


@pytest.mark.parametrize(
    ("name", "content", "said"),
    [
        ("a.jsonl", b'{"text": "a"}\n{"text": "\\ud83d"}', "a.jsonl:2 has half a character"),
        ("a.jsonl", b'{"text": "a"}\n\n{"text": ', "a.jsonl:3 is no JSON"),
        ("a.json", b'[{"text": "a"}, {"chosen": "b"}]', r"a.json, row 2 has neither .* \(it has chosen\)"),
        ("a.jsonl", b'{"messages": [{"role": "user", "content": [{"image": 1}]}]}', "a.jsonl:1: only text is learnt"),
        ("a.csv", b"text\none, two", "a.csv:2 has more cells than the header"),
        ("a.csv", b"text,text\none,two", 'a.csv has two columns "text"'),
        ("a.csv", b"id,body\n1,one\n2,text\n3,three", "a.csv:3 looks like the header"),
        ("a.json", b'{"data": ["a"], "train": ["b"]}', 'has rows under "data" and under "train"'),
        ("a.txt", "a\nZürich".encode("cp1252"), "a.txt is not text in UTF-8 .* line 2"),
        ("a.parquet", b"PAR1", "a.parquet is no text, JSON or CSV"),
    ],
)
def test_what_cannot_be_learnt_from_is_named_by_its_line(tmp_path, name, content, said):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(RequestError, match=said):
        read(str(tmp_path / name))


def test_the_end_of_the_data_is_learnt_and_a_row_without_an_answer_is_not():
    used = tokenizer()
    rows = PackedRows([{"prompt": "pppppppp", "completion": "abcde"}], used, 4).all()
    assert [used.decode([label for label in row["labels"].tolist() if label >= 0]) for row in rows] == [
        "abc",
        "de<end>",
    ]
    assert {len(row["input_ids"]) for row in rows} == {4}


def test_held_out_rows_are_the_same_each_time_and_not_learnt_from(tmp_path):
    def rows(batches):
        return {tuple(row) for batch in batches for row in batch["input_ids"].tolist()}

    texts, options = [f"{number:02}" for number in range(20)], TrainingOptions(1, context=4, batch=1, held_out=0.2)
    (learnt, held), (_, again) = (map(rows, batches_of(texts, tokenizer(), options)) for _ in range(2))
    assert (len(learnt), len(held)) == (16, 4) and learnt.isdisjoint(held) and held == again
    (tmp_path / "test.txt").write_text("zz")
    learnt, held = map(
        rows, batches_of(texts, tokenizer(), TrainingOptions(1, context=4, held_out=str(tmp_path / "test.txt")))
    )
    assert [tokenizer().decode(row) for row in held] == ["<s>zz<end>"]


def test_gguf_is_refused_by_its_name_and_by_its_files(tmp_path):
    with pytest.raises(RequestError, match="a GGUF file cannot be trained"):
        TrainingSpec.parse(
            b"", {"name": "x", "function": "", "model": "x.GGUF", "options": {"rounds": 1}}, trusted=True
        )
    (tmp_path / "x.gguf").touch()
    with pytest.raises(RequestError, match="a GGUF file cannot be trained"):
        make(str(tmp_path), ["a"], TrainingOptions(1))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "latin-1"])
def test_a_program_is_read_in_its_encoding(encoding):
    text = "# coding: latin-1\n" * (encoding == "latin-1") + "name = 'é'\n"
    said = {"name": "t.py", "function": "f", "data": "", "options": {"rounds": 1}}
    assert TrainingSpec.parse(text.encode(encoding), said, trusted=True).program == text


def test_options_are_read_as_they_were_sent():
    options = TrainingOptions.parse({"rounds": 1, "loss": "ALL", "held_out": 0.1, "strategy": "Data-Parallel"})
    assert TrainingOptions.parse(options.to_dict()) == TrainingOptions(1, "data_parallel", 1, loss="all", held_out=0.1)


@pytest.mark.parametrize(
    ("name", "text", "turns"),
    [
        ("a.jsonl", '{"question": "q", "answer": 0}', ["q", "0"]),
        ("a.jsonl", '{"question": "p", "answer": NaN}\n{"question": "q", "answer": "a"}', ["q", "a"]),
        ("a.jsonl", '{"prompt": "p", "completion": null}\n{"question": "q", "response": "a"}', ["q", "a"]),
        ("a.tsv", 'question\tanswer\n"Hi" he said\ta\n', ['"Hi" he said', "a"]),
        ("a.tsv", 'question\tanswer\n"""Hi""\nhe said"\ta\n', ['"Hi"\nhe said', "a"]),
    ],
)
def test_numbers_nulls_mixed_names_and_bare_quotes_load(tmp_path, caplog, name, text, turns):
    (tmp_path / name).write_text(text)
    assert [[turn["content"] for turn in each] for each in read(str(tmp_path / name))] == [turns]
    assert not caplog.messages


def test_an_answer_that_is_no_text_is_named():
    with pytest.raises(RequestError, match='row: "answer" has to be a text'):
        example({"question": "q", "answer": ["a", "b"]}, "row")


@pytest.mark.parametrize(
    ("row", "unused"),
    [
        ({"instruction": "shorten", "text": "long", "output": "brief"}, ['"instruction", "output"']),
        ({"question": "q", "choices": ["x", "y"], "answer": 1}, ['"choices"']),
        ({"system": "be kind", "prompt": "q", "completion": "a"}, ['"system"']),
        ({"instruction": "q", "input": "", "output": "a", "text": "### q ### a", "id": 7}, []),
        ({"text": "summary", "messages": [{"role": "user", "content": "hello"}]}, ['"messages"']),
        ({"prompt": "q", "completion": "a", "history": [["x", "y"]]}, ['"history"']),
        ({"prompt": "q", "completion": "", "response": "a"}, ['"response"']),
    ],
)
def test_a_row_with_fields_that_would_not_be_learnt_is_refused(tmp_path, row, unused):
    (tmp_path / "a.json").write_text(json.dumps([row, row]))
    if not unused:
        assert len(read(str(tmp_path / "a.json"))) == 2
    for fields in unused:
        with pytest.raises(RequestError, match=f"row 1 would be learnt without {fields}: "):
            read(str(tmp_path / "a.json"))


@pytest.mark.parametrize(
    ("row", "dropped"),
    [
        ([{"role": "system", "content": "be kind"}, *CHAT], 'turn 1, of the role "system"'),
        ([CHAT[0], {**CHAT[1], "tool_calls": [{"name": "look_up"}]}], "a tool call of turn 2"),
        ({"messages": CHAT, "tools": [{"name": "look_up"}]}, "the tools"),
    ],
)
def test_a_conversation_of_which_the_template_drops_a_part_is_refused(row, dropped):
    used = tokenizer("{% for m in messages if m.role != 'system' %}{{ m.content | tojson }}{% endfor %}")
    with pytest.raises(RequestError, match=f"it leaves out {dropped}"):
        seen(row, used)
    assert seen([{"role": "user", "content": 'quoted "\n'}], used)


@pytest.mark.parametrize("kind", [list, iter])
def test_one_pass_has_every_token_also_of_a_last_short_batch(kind):
    texts = [*(f"{number:02}" for number in range(7)), "z"]
    batches, _ = batches_of(kind(texts), tokenizer(), TrainingOptions(1, context=4, batch=3))
    assert sum(int((batch["labels"] != IGNORED).sum()) for batch in batches) == 7 * 4 + 3


def test_examples_that_are_cut_and_data_that_the_steps_do_not_reach_are_told():
    options = TrainingOptions(1, steps=2, context=4, batch=1)
    batches, _ = batches_of([{"prompt": "p", "completion": "abcdefghi"}, "a long text"], tokenizer(), options)
    cut, short = unlearnt(batches, options, "a")
    assert "1 examples have more than 4 tokens" in cut and "the rounds have only 2 steps" in short
