"""Dispatches the daemon's requests inside the store process."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import trio

from mesh.errors import MeshError, ModelMissing
from mesh.processes.requests import ChildRequest, read_request
from mesh.weights import calls
from mesh.weights.store import Store

logger = logging.getLogger("mesh.weights")


class RequestHandler:
    """Runs the daemon's requests in the weight store process, and sends back the replies."""

    def __init__(self, emit: Callable[[dict[str, Any]], None]) -> None:
        self._emit = emit
        self._scopes: dict[int, trio.CancelScope] = {}

    async def take(self, store: Store, request: dict[str, Any]) -> None:
        """Handle one request that the daemon sent to the weight store."""
        number = int(request["id"])
        scope = self._scopes[number] = trio.CancelScope()
        try:
            with scope:
                self._emit({"id": number, "ok": await self._do(store, number, read_request(request, calls))})
        except MeshError as error:
            missing, reason = isinstance(error, ModelMissing), getattr(error, "reason", "")
            self._emit({"id": number, "error": str(error), "missing": missing, "reason": reason})
        except Exception as error:
            logger.exception("a request failed")
            self._emit({"id": number, "error": f"{type(error).__name__}: {error}", "missing": False})
        finally:
            del self._scopes[number]
            if scope.cancel_called:  # the cancellation may have arrived after the fetch completed
                store.release(number)

    async def _do(self, store: Store, number: int, request: ChildRequest[Any]) -> object:
        match request:
            case calls.ScanFolder(path, name):
                return await store.scan(number, path, name)
            case calls.GetAddress():
                return store.channels.address
            case calls.AdmitToModel(ticket, root, relay, with_token):
                return store.admit(ticket, root, relay=relay, with_token=with_token)
            case calls.AdmitToFile(ticket, path, manifest, root):
                return store.files.admit(ticket, path, manifest, root)
            case calls.FetchModel():
                return await store.fetch(number, request)
            case calls.FetchFile(path, size, source):
                return await store.files.fetch(number, path, size, source)
            case calls.FetchHashedFile(path, root, most_bytes):
                return await store.files.fetch_hashed(number, path, root, most_bytes)
            case calls.RemoveModels(roots):
                return await store.remove(roots)
            case calls.FindNeededBlocks(outline, folder, parts):
                return await store.hub.needs(outline, folder, parts)
            case calls.BuildManifest(outline, folder):
                return await store.hub.manifest(outline, folder)
            case calls.CompareHeaders(outline, root):
                return await store.hub.compare(outline, root)
            case calls.ReadHubFiles():
                return await (store.hub.hash(number, request) if request.download else store.hub.survey(request))
            case calls.AddSource(fetch, source):
                store.source(fetch, source)
            case calls.NoteTokens(travel):
                store.tokens(travel)
            case calls.NoteLoaded(shards):
                store.note_loaded(shards)
            case calls.EndSpares(site):
                store.end_spares(site)
            case calls.DropRevoked(site):
                store.drop_revoked(site)
            case calls.ReleaseFetch(fetch):
                if fetch in self._scopes:
                    self._scopes[fetch].cancel()
                store.release(fetch)
        return None
