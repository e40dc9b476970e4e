"""No secret shows in an error, a log or a command's output, and nothing else is hidden there."""

import logging
import sys

import pytest

from mesh.common.logs import JsonLine, OneLine
from mesh.daemon.power.machine import LocalMachine
from mesh.errors import ModelError
from mesh.redaction import redacted, secrets_in

KEY = "hunter2" * 5


@pytest.mark.parametrize(
    "text",
    [
        f"http://kim:{KEY}@proxy.test:3128 refuses",
        f"https://kim:a/b@{KEY}@hub.test/a/b",
        f"https://{KEY}@hub.test/a/b",
        f"https://files.test/m.gguf?X-Amz-Signature={KEY}&part=1",
        f"https://files.test/m.gguf?part=1&token={KEY}",
        f"header 'Bearer {KEY}'",
        f"hf_{KEY}",
        *(f"isthmus{kind}.{KEY}" for kind in ("1", "-access2", "-key1", "-api1")),
    ],
)
def test_a_secret_is_in_no_error_message_or_traceback(text):
    try:
        raise ValueError(text)
    except ValueError:
        record = logging.LogRecord("mesh", logging.ERROR, "", 0, "%s", (text,), sys.exc_info())
    for shown in (str(ModelError(text)), OneLine().format(record), JsonLine().format(record)):
        assert "hunter2" not in shown and "***" in shown


@pytest.mark.parametrize(
    "text",
    [
        "write http://HOST:PORT or http://USER:PASSWORD@HOST:PORT",
        "https://hub.test/a/b:Q4_0@main and http://[::1]:7780/a@b, for local@kim",
        "http://127.0.0.1:7780/metrics?names=vllm&max_tokens=5",
        "isthmus1.example.org:7700 has isthmus-key.txt",
        "send a Bearer authorization, or set hf_endpoint",
    ],
)
def test_ordinary_text_stays(text):
    assert redacted(text) == text


def test_the_secrets_of_the_environment_are_hidden_whatever_they_look_like():
    env = {"HF_TOKEN": "of-a-mirror", "https_proxy": "kim:sesame@proxy.test:3128", "HF_HOME": "/models"}
    assert redacted("of-a-mirror, sesame, /models", secrets_in(env)) == "***, ***, /models"


async def test_a_command_that_fails_does_not_repeat_its_key(tmp_path):
    result = await LocalMachine(tmp_path).run(["sh", "-c", 'echo unknown "$@"; exit 1', "wake", f"--key={KEY}"], 30)
    assert result.output == "unknown --key=***"
