"""The requests to a helper process about texts, and their results. `mesh.frontend.planning` has those about plans."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar, NamedTuple, NotRequired, TypedDict

from mesh.errors import MeshError, ModelError, RequestError
from mesh.models.details import ModelDetails
from mesh.processes.requests import ChildRequest
from mesh.protocol.modelfile import Modelfile

DecodedText = tuple[list[str], str, list[bytes]]


class TokenisedPrompt(TypedDict):
    """A prompt that is ready to run: its token ids, its sampling parameters, and how to detokenise the answer."""

    tokens: list[int]
    #: A packed `SamplingParams`.
    sampling: bytes
    #: The special tokens that stay in the answer's text.
    shown: list[int]
    #: If the prompt ends inside a reasoning block, the tag that closes the block; otherwise empty.
    reasoning_end: str
    #: Whether the reasoning tags are special tokens that the client does not parse. See `ThinkTags`.
    retag: bool
    #: See `OwnMarks.written`.
    own_marks: NotRequired[str]
    #: The fields of each `PromptImage`, without its file.
    images: NotRequired[Sequence[Sequence[Any]]]
    #: The lengths and hashes of some prefixes of a generation's prompt, which choose its replica.
    prefixes: NotRequired[list[tuple[int, bytes]]]


class ParsedBody(TypedDict):
    """A parsed HTTP request body, as a helper returns it to the daemon."""

    #: The model's name; may be empty.
    model: str
    #: Serialised `GenerateRequest`s without a job, one for each choice. Empty if the body only names a model.
    requests: list[bytes]
    #: How many consecutive choices share one prompt.
    choices_per_prompt: int
    #: The JSON types of each callable function's arguments.
    tools: dict[str, dict[str, list[str]]]
    #: The types of the tools that the model sees as functions although they are none: "custom" or "tool_search".
    tool_types: dict[str, str]
    stream: bool
    #: Report token counts at the end of a stream.
    usage: bool
    #: Each choice starts with its prompt, and each result of a reranking has its document.
    echo: bool
    #: `max_tokens` was 0: one token is generated, and dropped.
    prompt_only: bool
    #: The stop string is part of the text.
    with_stop: bool
    #: The unknown fields.
    ignored: list[str]
    #: Embeddings are written as base64.
    base64: NotRequired[bool]
    #: How many documents a reranking returns; 0 for all.
    top_n: NotRequired[int]
    #: The namespace and the own name of each function in a `namespace` tool, by the name that the model sees.
    namespaced: NotRequired[dict[str, list[str]]]
    #: The `num_ctx` of a body of Ollama's API, or 0.
    context: NotRequired[int]
    #: The body asks Ollama to unload the model.
    unloads: NotRequired[bool]
    #: How long Ollama's client wants the model to stay loaded while idle.
    keep_alive_s: NotRequired[float | None]


class StreamStart(NamedTuple):
    """What rebuilds a detokeniser: the end of the prompt, the tokens generated so far, the special tokens to print."""

    prompt: list[int]
    before: list[int]
    shown: list[int]


class HelperRequest[R](ChildRequest[R]):
    """A request to a helper process."""

    #: The kind of helper that takes it.
    pool: ClassVar[str] = "prompts"
    #: The most processor time that it may take. 8 MiB of text take 10 s to tokenise on a slow core.
    limit_s: ClassVar[float] = 30.0
    #: The error that reports a library's exception to the user.
    blamed: ClassVar[type[MeshError]] = RequestError

    @property
    def near(self) -> str:
        """Names what a helper has to load first, so that one that has it is preferred; empty for nothing."""
        return ""


class _TokenizerRequest[R](HelperRequest[R]):
    folder: str

    @property
    def near(self) -> str:
        return self.folder


class OpenTokenizer(_TokenizerRequest[float]):
    """Load a tokenizer, and return the CPU seconds that it took."""

    limit_s, blamed = 10.0, ModelError


class CompareTokenizers(_TokenizerRequest[str]):
    """Describe a token id that two tokenizers map differently; empty if they agree."""

    blamed = ModelError
    other: str


class PreparePrompt(_TokenizerRequest[TokenisedPrompt]):
    """Run `mesh.frontend.prompts.prepare` on a serialised GenerateRequest."""

    request: bytes
    context: int


class PrepareInputs(_TokenizerRequest[list[TokenisedPrompt]]):
    """Run `mesh.frontend.prompts.prepare_inputs` on a serialised GenerateRequest."""

    request: bytes
    context: int


class TokenizePrompt(_TokenizerRequest[bytes]):
    """Answer a serialised GenerateRequest with a serialised Tokenized."""

    request: bytes


class DecodeTokens(_TokenizerRequest[DecodedText | None]):
    """Detokenise the next `tokens` of a stream that has `at` tokens so far.

    Returns the text that each token adds, the remaining text if the stream `ends`, and the bytes of each token in
    `raw`. Returns None if the helper does not know the stream. The caller then repeats the request with `begin`.
    """

    pool, limit_s = "texts", 10.0
    stream: str
    at: int
    tokens: Sequence[int]
    ends: bool
    raw: Sequence[int] = ()
    begin: StreamStart | None = None


class DecodeBatch(_TokenizerRequest[list[dict[str, Any]]]):
    """Return the reply to each of several requests, in order."""

    requests: list[DecodeTokens]


class ReadDetails(HelperRequest[ModelDetails]):
    """Read the details of a model's folder or GGUF file."""

    blamed = ModelError
    path: str


class ReadBody(HelperRequest[ParsedBody]):
    """Run `mesh.frontend.bodies.read` on the body of an HTTP request."""

    limit_s = 10.0
    kind: str
    body: bytes
    response_id: str
    modelfile: Modelfile | None = None

    @property
    def near(self) -> str:
        """Names the parser: without time to load it, on a busy machine every new helper is killed as it starts."""
        return "bodies"
