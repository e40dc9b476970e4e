"""Lets real coding agents take a turn with a tool call, against the HTTP API and a model that follows a script.

    npm install --prefix /tmp/agents @anthropic-ai/claude-code @openai/codex opencode-ai
    unshare -rn sh -c 'ip link set lo up && python scripts/try_agents.py /tmp/agents/node_modules/.bin'

`unshare` (Linux) leaves the agents no network but loopback. Each gets an empty home and the settings of
docs/guide/use-your-tools.md.
The model reasons, has the agent's shell print a file, and repeats the word that the tool's result shows. It writes
Qwen3.5's format, under a template that allows one system message. Exits with 1 if an agent does not print that word.
"""

from __future__ import annotations

import argparse
import json
import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import trio

from mesh.daemon.http.server import serve

sys.path.insert(0, str(Path(__file__).parent.parent))
from tests.support.http.scripted import ScriptedJob, write_tokenizer

TEMPLATE = (
    "{{ tools | tojson if tools }}{% for m in messages %}"
    "{% if m.role == 'system' and not loop.first %}{{ raise_exception('one system message') }}{% endif %}"
    "<|im_start|>{{ m.role }}\n{{ m.content }}{% for call in m.tool_calls or [] %}"
    "<tool_call>\n<function={{ call.function.name }}>\n{% for key, value in call.function.arguments | items %}"
    "<parameter={{ key }}>\n{{ value }}\n</parameter>\n{% endfor %}</function>\n</tool_call>"
    "{% endfor %}<|im_end|>\n{% endfor %}<|im_start|>assistant\n<think>\n"
)
TASK = "Which word is in word.txt?"
#: The agents' shells, with the arguments that print the file.
SHELLS = {
    "Bash": {"command": "cat word.txt"},
    "bash": {"command": "cat word.txt", "description": "Print the file"},
    "exec_command": {"cmd": "cat word.txt"},
    "shell_command": {"command": "cat word.txt"},
}
TURN_S = 240.0


def commands(url: str) -> Iterator[tuple[list[str], dict[str, str]]]:
    """The command line and the environment of each agent."""
    claude = dict.fromkeys(("ANTHROPIC_MODEL", "ANTHROPIC_DEFAULT_HAIKU_MODEL"), "tiny")
    claude |= {"ANTHROPIC_BASE_URL": url, "ANTHROPIC_AUTH_TOKEN": "any"}
    yield (
        ["claude", "-p", TASK, "--allowedTools=Bash(cat word.txt)"],
        {**claude, "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1"},
    )
    provider = f'model_providers.isthmus={{name="Isthmus", base_url="{url}/v1", wire_api="responses"}}'
    settings = ("model_provider=isthmus", provider, "analytics.enabled=false", "check_for_update_on_startup=false")
    yield ["codex", "exec", "--skip-git-repo-check", "-m", "tiny", *(f"--config={each}" for each in settings), TASK], {}
    isthmus = {"npm": "@ai-sdk/openai-compatible", "options": {"baseURL": f"{url}/v1"}, "models": {"tiny": {}}}
    offline = ("AUTOUPDATE", "MODELS_FETCH", "DEFAULT_PLUGINS", "LSP_DOWNLOAD")
    config = json.dumps({"model": "isthmus/tiny", "provider": {"isthmus": isthmus}})
    yield (
        ["opencode", "run", TASK],
        {"OPENCODE_CONFIG_CONTENT": config, **{f"OPENCODE_DISABLE_{each}": "1" for each in offline}},
    )


class AgentsModel(ScriptedJob):  # type: ignore[misc]
    """Calls the agent's shell, and says `word` once a tool's result has it."""

    word = secrets.token_hex(4)

    async def generate(self, message: Any, caller: Any, proof: str) -> AsyncIterator[Any]:
        """See `mesh.daemon.http.endpoints.Jobs`."""
        tools = [tool["function"]["name"] for tool in json.loads(message.chat.tools_json or "[]")]
        results = [each.content for each in message.chat.messages if each.role == "tool"]
        shell = next((name for name in tools if name in SHELLS), None)
        if any(self.word in result for result in results):
            answer = f"The word is {self.word}."
        elif results or shell is None:
            answer = f"No word in {results!r:.600}."
        else:
            arguments = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in SHELLS[shell].items())
            answer = f"<tool_call>\n<function={shell}>\n{arguments}</function>\n</tool_call>"
        self.script = f"The file says.\n</think>\n\n{answer}"
        async for event in super().generate(message, caller, proof):
            yield event


async def try_agents(programs: Path, names: list[str], scratch: Path) -> bool:
    """Whether each agent that is named, or each of all, has said the word."""
    folder = write_tokenizer(scratch / "model", TEMPLATE, added=["<think>", "</think>", "<tool_call>", "</tool_call>"])
    model, outcomes = AgentsModel(folder, context=1 << 20), []
    async with trio.open_nursery() as nursery:
        address = await nursery.start(serve, model.app(), "127.0.0.1:0")
        for (name, *arguments), settings in commands(f"http://{address}"):
            if names and name not in names:
                continue
            home = scratch / name
            home.mkdir()
            (home / "word.txt").write_text(model.word)
            environment = {"PATH": os.environ["PATH"], "HOME": str(home), **settings}
            output = f"no answer within {TURN_S:g} s"
            with trio.move_on_after(TURN_S):
                done = await trio.run_process(
                    [programs / name, *arguments],
                    cwd=home,
                    env=environment,
                    check=False,
                    capture_stdout=True,
                    stderr=subprocess.STDOUT,
                )
                output = done.stdout.decode(errors="replace")
            outcomes.append(f"The word is {model.word}." in output)
            print(f"{name}: {'ok' if outcomes[-1] else output[-2000:]}", flush=True)
        nursery.cancel_scope.cancel()
    return bool(outcomes) and all(outcomes)


def main() -> int:
    """Run the agents of the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", type=Path, help="the folder with the agents' commands")
    parser.add_argument("names", nargs="*", help="claude, codex or opencode; all by default")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        return 0 if trio.run(try_agents, options.programs.absolute(), options.names, Path(scratch)) else 1


if __name__ == "__main__":
    sys.exit(main())
