"""A job whose model says a given text. All else is real: templates, tokens, grammars, stop strings and the HTTP app."""

import json
from collections import Counter
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import create_autospec

import httpx
import numpy as np
from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers, processors

from mesh.common.codec import decode, encode
from mesh.daemon.accounting.accountant import Accountant
from mesh.daemon.http.anthropic import Anthropic
from mesh.daemon.http.app import build_app
from mesh.daemon.http.middleware import AuthMiddleware
from mesh.daemon.http.ollama import Ollama
from mesh.daemon.http.openai import OpenAI
from mesh.daemon.http.pooling import PoolingApi
from mesh.daemon.http.server import HTTP_CLIENT, HttpClient
from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.services.library import Library, LoadedModel
from mesh.daemon.services.open_calls import OpenCalls
from mesh.daemon.services.slots import Slots
from mesh.daemon.serving.request import TextRequest, check_options
from mesh.daemon.trust.guard import Guard
from mesh.errors import IdentityError
from mesh.frontend.operations import HelperOperations
from mesh.models.details import ModelDetails
from mesh.models.text.grammar import Grammar
from mesh.models.text.tokenizer import Text
from mesh.names.entries import JobLocation
from mesh.sampling import SamplingParams
from mesh.wire.v1 import peer_pb2

CONTEXT = 8192
END = "<|im_end|>"
#: Words that cross the borders of marks and of JSON, as those of real tokenizers do.
MERGES = [('"', ":"), ("{", '"'), ('"', "}"), (">", "Ċ"), ("<", "/"), ("Ċ", "Ċ"), (",", "Ġ"), ("Ġ", '"'), ("}", "}")]
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def write_tokenizer(folder, template=CHATML, *, special=(), added=(), generation=None, bos=False):
    """A byte-level tokenizer in which the marks are single tokens."""
    letters = [*sorted(pre_tokenizers.ByteLevel.alphabet()), *("".join(pair) for pair in MERGES)]
    tokenizer = Tokenizer(models.BPE({letter: id for id, letter in enumerate(letters)}, MERGES))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(["<|endoftext|>", "<bos>", "<|im_start|>", END, *special])
    tokenizer.add_tokens([AddedToken(mark, normalized=False) for mark in added])
    if bos:
        ids = [("<bos>", tokenizer.token_to_id("<bos>"))]
        tokenizer.post_processor = processors.TemplateProcessing(single="<bos> $A", special_tokens=ids)
    folder.mkdir(parents=True, exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"chat_template": template, "eos_token": END, "bos_token": "<bos>"}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    (folder / "generation_config.json").write_text(json.dumps(generation or {}))
    (folder / "config.json").write_text("{}")
    return folder


class ScriptedJob:
    """Says `script` and then its end token. Where a grammar forbids the next token it ends, and `masked` is the rest.

    `prompt` is the text of the last prompt, and `started` the last request as the workers get it.
    """

    def __init__(self, folder: Path, script="", context=CONTEXT):
        self.context = context
        self.script, self.masked, self.prompt, self.started = script, "", "", None
        self.folder, self.text = folder, Text.load(folder)
        operations = HelperOperations()

        async def call(request):
            return decode(encode(operations.answer(decode(encode(request.message())))))

        self.helpers = Helpers(call)
        self.library = create_autospec(Library, instance=True)
        self.library.stored.return_value = {}
        self.library.details.return_value = ModelDetails()
        self.library.loaded.return_value = LoadedModel(context=context)
        self.modelfile = None
        self.accountant, self.tracer = Accountant("here", lambda job: "tiny"), None
        self.app = cache(self._app)

    def noise(self, seed):
        """A text that the grammar of the last request allows, drawn at random."""
        params, random = SamplingParams.unpack(self.started.sampling), np.random.default_rng(seed)
        grammar, tokens = Grammar(params, str(self.folder), self.text.eos, []), []
        while (token := int(grammar.allowed(random.random(self.text.vocab, np.float32)).argmax())) not in self.text.eos:
            grammar.add(token)
            tokens.append(token)
        return self.text.decode(tokens)

    def known(self, caller):
        return [JobLocation("1111", ("tiny",), "", "ready", True, True, True, self.context)]

    async def tokenize(self, request, caller, proof):
        found = await self.helpers.tokenize(self.folder, request)
        found.context = self.context
        return found

    async def generate(self, message, caller, proof):
        script, self.message = self.script, message
        check_options(message)
        prompt = await self.helpers.prepare(self.folder, message, self.context)
        text = self.helpers.text(self.folder, "r", prompt["tokens"], prompt["shown"])
        request = TextRequest("r", message, prompt, "", text=text, eos=self.text.eos)
        self.prompt, self.masked = self.text.decode(request.prompt), ""
        self.started = request.start_message("1111", peer_pb2.Epoch(), "")
        yield request.first_event()
        params, stop = SamplingParams.unpack(self.started.sampling), set(self.started.stop_tokens)
        grammar = Grammar(params, str(self.folder), stop, []) if params.constrained else None
        tokens = self.text.encode(script + END, add_special_tokens=False)
        for index, wanted in enumerate(tokens):
            token = wanted
            if grammar is not None and grammar.allowed(np.zeros(self.text.vocab, np.float32))[token] < 0:
                self.masked, token = self.text.decode(tokens[index:]), min(stop)
            reason = "stop" if token in stop else "length" if index + 1 == message.max_tokens else ""
            if grammar is not None and not reason:
                grammar.add(token)
                grammar.forced()  # as the last stage does, for drafts
            request.accept(peer_pb2.TokenEvent(index=index, token=token, finish_reason=reason))
            (event,) = await request.drain()
            yield event
            if event.finish_reason:
                return

    def _app(self, *, same_account=True, admit=None):
        """The HTTP app of a peer with this job. `admit` turns a key into a caller."""

        def refuse(proof):
            raise IdentityError("this peer needs a key")

        async def modelfile_of(model, caller, job):
            return self.modelfile

        door = AuthMiddleware(Guard(admit or refuse), Slots(), OpenCalls(), self.accountant, self.tracer)
        routes = [
            route
            for api in (OpenAI, Anthropic, partial(Ollama, library=self.library), PoolingApi)
            for route in api(self, self.helpers.read, modelfile_of=modelfile_of).routes(door)
        ]
        app = build_app(SimpleNamespace(served=dict, accounted=dict), routes)

        async def connected(scope, receive, send):
            visitor = HttpClient(Counter(), "127.0.0.1", same_account=same_account)
            await app({**scope, "state": {HTTP_CLIENT: visitor}}, receive, send)

        return connected

    def http(self, **settings):
        return httpx.AsyncClient(transport=httpx.ASGITransport(self.app(**settings)), base_url="http://127.0.0.1")

    async def post(self, path, **body):
        async with self.http() as http:
            return await http.post(path, json=body)

    async def chat(self, messages=({"role": "user", "content": "Rain?"},), **body):
        """Reasoning, content, calls and finish reason of a chat, which are the same whole and streamed."""
        whole = await self.post("/v1/chat/completions", messages=messages, **body)
        assert whole.status_code == 200, whole.text
        (choice,) = whole.json()["choices"]
        lines = (await self.post("/v1/chat/completions", messages=messages, stream=True, **body)).text.split("\n")
        parts = [json.loads(line[6:])["choices"][0] for line in lines if line.startswith("data: {")]
        found = _summary([choice["message"]], choice["finish_reason"])
        assert _summary([part["delta"] for part in parts], parts[-1]["finish_reason"]) == found
        return found


def _summary(parts, finish_reason):
    reasoning, content = ("".join(part.get(key) or "" for part in parts) for key in ("reasoning_content", "content"))
    functions = [call["function"] for part in parts for call in part.get("tool_calls", ())]
    calls = [(each["name"], json.loads(each["arguments"])) for each in functions]
    return reasoning.strip(), content, calls, finish_reason
