"""Embeddings and reranking over HTTP: OpenAI's `/v1/embeddings`, and `/v1/rerank` as Jina, Cohere and vLLM have it."""

from __future__ import annotations

import base64
import secrets
from collections.abc import Mapping

from pydantic_core import to_json
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from mesh.daemon.http.answers import answered_by
from mesh.daemon.http.endpoints import ApiHandlers
from mesh.daemon.http.middleware import AuthenticatedRequest, AuthMiddleware
from mesh.protocol.pooling import vector_of
from mesh.wire.v1 import mesh_pb2


class PoolingApi(ApiHandlers):
    """The handlers for embeddings and reranking."""

    def routes(self, auth: AuthMiddleware) -> list[BaseRoute]:
        """The Starlette routes of this API, each behind `auth`."""
        return [
            Route("/v1/embeddings", auth.guard(self.embeddings, "Generate"), methods=["POST"]),
            Route("/v1/rerank", auth.guard(self.rerank, "Generate"), methods=["POST"]),
        ]

    async def embeddings(self, call: AuthenticatedRequest) -> Response:
        """An embedding for each input, as numbers or as base64 of float32."""
        routed = await self._route("embeddings", call)

        def entry(output: mesh_pb2.PooledOutput) -> bytes:
            vector = base64.b64encode(output.values).decode() if routed.body.get("base64") else vector_of(output)
            return to_json({"object": "embedding", "index": output.index, "embedding": vector})

        entries, tokens = await self._pool(routed, call, entry)
        usage = {"prompt_tokens": tokens, "total_tokens": tokens}
        return with_list({"object": "list", **answered_by(routed), "usage": usage}, "data", entries)

    async def rerank(self, call: AuthenticatedRequest) -> Response:
        """The documents by their relevance to a query, the most relevant first."""
        routed = await self._route("rerank", call)
        scores, tokens = await self._pool(routed, call, lambda output: vector_of(output)[0])
        documents = routed.requests[0].inputs.items
        ranked = sorted(range(len(scores)), key=lambda index: -scores[index])[: routed.body.get("top_n") or None]

        def result(index: int) -> bytes:
            document = {"document": {"text": documents[index].text}} if routed.body["echo"] else {}
            return to_json({"index": index, "relevance_score": scores[index], **document})

        usage = {"prompt_tokens": tokens, "total_tokens": tokens}
        head = {"id": f"rerank-{secrets.token_hex(12)}", **answered_by(routed), "usage": usage}
        return with_list(head, "results", list(map(result, ranked)))


def with_list(document: Mapping[str, object], key: str, entries: list[bytes]) -> Response:
    """Build a JSON response from `document`, adding under `key` a list of entries that are already serialised."""
    body = b'%b,"%b":[%b]}' % (to_json(document)[:-1], key.encode(), b",".join(entries))
    return Response(body, media_type="application/json")
