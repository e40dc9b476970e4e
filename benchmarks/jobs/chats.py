"""Chat prompts, and one HTTP client that times any server's answers to them."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import httpx

TIMEOUT_S: Final = 900.0
#: A longer prompt is a document to work on, whose answer quotes it, and no ordinary chat.
LONGEST_PROMPT: Final = 500
PROMPTS: Final = (
    "Explain how a refrigerator keeps food cold.",
    "Write a short story about a lighthouse keeper who finds a letter.",
    "What should I look for when I buy a used bicycle?",
    "Write a Python function that merges two sorted lists, and explain it.",
    "Why did the Roman Republic become an empire?",
    "Plan a rainy weekend in Lisbon for a family with two children.",
    "How do vaccines train the immune system?",
    "Draft a polite email that asks my landlord to repair the heating.",
    "What is the difference between a process and a thread?",
    "Give me a recipe for a vegetable soup.",
    "How does compound interest work? Give an example.",
    "Describe the rules of chess to a child.",
    "What are the arguments for and against nuclear power?",
    "How can I prepare for a job interview?",
    "Why is the sea salty?",
    "Write a poem about the first snow in a city.",
    "How do I keep a basil plant alive indoors?",
    "What does a database index do, and when does it not help?",
    "Tell me about the life of honey bees.",
    "Suggest a training plan for my first ten kilometres.",
)


@dataclass(frozen=True)
class ChatServer:
    """A server of OpenAI's API at `address` (`host:port`), and the `name` of its row in a table."""

    name: str
    address: str
    model: str = "any"
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class TimedAnswer:
    """An answer as its client saw it. The times are `time.perf_counter`'s, in seconds."""

    text: str
    tokens: int
    #: The draft tokens that were accepted.
    accepted: int
    sent_at: float
    first_at: float
    last_at: float
    prompt_tokens: int = 0
    cached_tokens: int = 0
    #: For the passes of Isthmus's ring after the prompt's: the seconds at all stages, and on all links.
    passes: Sequence[tuple[float, float]] = ()


def read_prompts(file: Path) -> list[str]:
    """The ordinary chat prompts of a file: the first of each category, then the second of each, and so on.

    A line is a prompt, or a JSON object with `prompt` or `turns` (Spec-Bench) and optionally `category`. Raises
    OSError, and ValueError for a line without a prompt or a file without a short one.
    """
    seen, ranked = Counter[str](), []
    for number, line in enumerate(file.read_text("utf-8-sig").splitlines(), 1):
        try:
            row = json.loads(line) if line.startswith("{") else {"prompt": line}
            prompt = (row["prompt"] if "prompt" in row else row["turns"][0]).strip()
        except ValueError, LookupError, TypeError, AttributeError:
            raise ValueError(f"{file}, line {number}: no JSON object with `prompt` or `turns`") from None
        if 0 < len(prompt) <= LONGEST_PROMPT:
            category = str(row.get("category"))
            seen[category] += 1
            ranked.append((seen[category], number, prompt))
    if not ranked:
        raise ValueError(f"{file} has no prompt of at most {LONGEST_PROMPT} characters")
    return [prompt for *_, prompt in sorted(ranked)]


def ask(server: ChatServer, prompts: Sequence[str], tokens: int, temperature: float = 0.0) -> list[TimedAnswer]:
    """Send the prompts at once, and stream answers of up to `tokens` tokens. Exits if the server refuses."""
    # Servers differ in their defaults.
    options = {"temperature": temperature, "seed": 1, "top_k": 40, "top_p": 1.0, "min_p": 0.0} if temperature else {}
    chats = [[{"role": "user", "content": prompt}] for prompt in prompts]
    pool = ThreadPoolExecutor(len(prompts))
    try:
        return list(pool.map(lambda messages: stream(server, messages, tokens, **options), chats))
    finally:
        pool.shutdown(wait=False)  # after Ctrl-C the streams end with their servers


def stream(server: ChatServer, messages: Sequence[Mapping[str, Any]], tokens: int, **options: object) -> TimedAnswer:
    """Stream one answer, which is greedy unless the request's `options` say otherwise. Exits if it is refused."""
    body = {
        "model": server.model,
        "messages": messages,
        "max_tokens": tokens,
        "temperature": 0,
        "stream": True,
        "stream_options": {"include_usage": True},
        "timings_per_token": True,
        **options,
    }
    text, times, usage, accepted = "", [], dict[str, Any](), 0
    passes = []
    with httpx.Client(headers=server.headers, timeout=TIMEOUT_S, trust_env=False) as client:
        sent_at = time.perf_counter()
        with client.stream("POST", f"http://{server.address}/v1/chat/completions", json=body) as response:
            if response.is_error:
                raise SystemExit(f"{server.name}: {response.read().decode()[:300]}")
            for line in response.iter_lines():
                chunk: dict[str, Any] = json.loads(line[5:]) if line.startswith("data: {") else {}
                if "error" in chunk:
                    raise SystemExit(f"{server.name}: {chunk['error']}")
                choice = (chunk.get("choices") or [{}])[0]
                if (piece := choice.get("delta", {}).get("content") or "") or choice.get("finish_reason"):
                    text += piece
                    times.append(time.perf_counter())
                usage = chunk.get("usage") or usage
                timings = choice.get("timings") or chunk.get("timings") or {}
                accepted = timings.get("accepted", timings.get("draft_n_accepted", accepted))
                if "links" in timings and "turns" not in timings:
                    stages_s = sum(each["compute_s"] for each in timings["stages"])
                    passes.append((stages_s, sum(each["seconds"] for each in timings["links"])))
    prompt = usage["prompt_tokens"], (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)
    return TimedAnswer(text, usage["completion_tokens"], accepted, sent_at, times[0], times[-1], *prompt, passes[1:])


def decode_rate(answers: Sequence[TimedAnswer]) -> float:
    """The tokens per second of answers that came one after the other, each from its first token on."""
    return sum(each.tokens - 1 for each in answers) / sum(each.last_at - each.first_at for each in answers)


def throughput(answers: Sequence[TimedAnswer]) -> float:
    """The tokens per second of concurrent answers together, from the first request to the last token."""
    seconds = max(each.last_at for each in answers) - min(each.sent_at for each in answers)
    return sum(each.tokens for each in answers) / seconds
