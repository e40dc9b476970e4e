"""The bodies of HTTP requests for embeddings and for reranking."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Literal

from pydantic import Field, StrictInt

from mesh.frontend.forms import Form, unsupported
from mesh.protocol.pooling import Inputs, pooling_request
from mesh.sampling import SamplingParams
from mesh.wire.v1 import mesh_pb2

#: Options that would change the result: other servers', and those that only some of these routes take.
_UNSUPPORTED = (
    *("messages", "instruction", "prompt_name", "task", "embd_normalize", "embed_dtype", "endianness"),
    *("add_special_tokens", "max_tokens_per_doc", "rank_fields", "truncation_side", "use_activation"),
    *("input_type", "instruct", "output_dimension", "output_dtype", "embedding_type", "late_chunking", "normalized"),
    *("raw_scores", "activation", "truncation", "max_chunks_per_doc", "top_k", "dimensions", "pooling", "normalize"),
)


class PoolingBody(Form):
    """What these bodies share."""

    model: str | None = None
    truncate: bool | None = Field(None, description="cut inputs that are too long; by default at the model's own limit")
    truncate_prompt_tokens: Literal[-1] | None = Field(None, description="vLLM's word for truncate")
    user: str | None = None
    priority: StrictInt | None = Field(None, description="where requests wait, the lowest goes first, as in vLLM")
    lora: str | list[dict[str, Any]] | None = Field(None, description="the LoRA adapters to apply, as for a completion")

    def requests(self) -> list[mesh_pb2.GenerateRequest]:
        """Return a list with the body's one pooling request, whose job is not set yet. Raises RequestError.

        The list is empty if the body only names a model.
        """
        raise NotImplementedError

    def _request(
        self, inputs: Inputs, query: str | None = None, *, empty: bool = False, **options: object
    ) -> list[mesh_pb2.GenerateRequest]:
        for name in _UNSUPPORTED:
            if (self.model_extra or {}).get(name) is not None:
                raise unsupported(name)
        truncate = True if self.truncate_prompt_tokens else self.truncate
        options |= {"truncate": truncate, "user": self.user, "priority": -(self.priority or 0)}
        given = {name: value for name, value in options.items() if value is not None}
        request = pooling_request("", inputs, given, query=query, empty=empty)
        if self.lora:
            scales = SamplingParams.parse({"lora": self.lora}).lora
            request.sampling = replace(SamplingParams.unpack(request.sampling), lora=scales).pack()
        return [request]


class EmbeddingsBody(PoolingBody):
    """The body of `/v1/embeddings`."""

    input: str | list[StrictInt] | list[str] | list[list[StrictInt]]
    encoding_format: Literal["float", "base64"] | None = None
    dimensions: StrictInt | None = Field(None, ge=1)
    pooling: Literal["auto", "last", "mean", "cls"] | None = None
    normalize: bool | None = None

    def requests(self) -> list[mesh_pb2.GenerateRequest]:
        """Return a list with one pooling request that embeds all inputs. A flat list of token ids is one input."""
        ids = [each for each in self.input if isinstance(each, int)] if isinstance(self.input, list) else []
        inputs: Inputs = [ids] if ids else self.input  # type: ignore[assignment]
        return self._request(inputs, dimensions=self.dimensions, pooling=self.pooling, normalize=self.normalize)


class _Document(Form):
    text: str


class RerankBody(PoolingBody):
    """The body of `/v1/rerank`."""

    query: str
    documents: list[str | _Document]
    top_n: StrictInt | None = Field(None, ge=0)
    return_documents: bool | None = None

    def requests(self) -> list[mesh_pb2.GenerateRequest]:
        """Return a list with one pooling request that scores all documents against the query."""
        return self._request([each if isinstance(each, str) else each.text for each in self.documents], self.query)


class OllamaEmbedBody(PoolingBody):
    """The body of `/api/embed`."""

    input: str | list[str] | None = None
    dimensions: StrictInt | None = Field(None, ge=0)
    keep_alive: float | str | None = None
    options: dict[str, object] | None = None

    def requests(self) -> list[mesh_pb2.GenerateRequest]:
        """Return a list with one pooling request that embeds all inputs; empty if there are none.

        As in Ollama, long inputs are truncated unless the body says otherwise.
        """
        self.truncate = self.truncate is not False
        return self._request(self.input, empty=True, dimensions=self.dimensions) if self.input else []


class OllamaEmbeddingsBody(PoolingBody):
    """The body of `/api/embeddings`, Ollama's older route, whose vector is not normalised."""

    prompt: str | None = None
    keep_alive: float | str | None = None
    options: dict[str, object] | None = None

    def requests(self) -> list[mesh_pb2.GenerateRequest]:
        """Return a list with one pooling request that embeds the prompt without normalising; empty if there is no
        prompt.
        """
        return self._request(self.prompt, normalize=False) if self.prompt else []
