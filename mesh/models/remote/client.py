"""HTTP requests to a Hugging Face hub: they resume, wait for rate limits, and fail with one clear line. Blocking.

The address (`HF_ENDPOINT`), the token, proxies and certificates are those of the hub's library. Its own downloader is
not used, because it reads no ranges and discards what an interrupted process had fetched.
"""

from __future__ import annotations

import json
import math
import os
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final
from urllib.parse import quote, urljoin, urlsplit

from mesh.common.backoff import Backoff
from mesh.errors import NO_SOURCE, ModelError, one_line
from mesh.models.hub import offline

#: A transfer fails after this long without a byte. Waiting for a rate limit does not count.
SILENT_S: Final = 120.0
#: Timeouts of one attempt. `HF_HUB_DOWNLOAD_TIMEOUT` raises the second.
CONNECT_S, READ_S = 10.0, 30.0
#: Pauses between attempts double from the first to the second.
RETRY_S, MAX_RETRY_S = 0.25, 8.0
#: The hub counts requests in windows of five minutes. A limit that outlasts three of them in a row is an error.
MAX_RATE_WAIT_S: Final = 930.0
#: The most that a document of the hub's API may have: a listing of 100,000 files.
MAX_DOCUMENT_BYTES: Final = 64 << 20
#: The most bytes that one request asks for. The hub's storage refuses to send more than 50 GB in one response.
MAX_RANGE_BYTES: Final = 1 << 30
#: The number of attempts if the hub has so far returned only server errors, or if its storage refuses.
_FIRST_ATTEMPTS: Final = 4
_REDIRECTS: Final = 10
_TOKEN_ADVICE: Final = "set HF_TOKEN where the peer runs, or run `hf auth login` there"


class HubUnavailable(ModelError):
    """The hub does not answer, or this site may not contact it."""


class NotAtHub(ModelError):
    """A 404 from the Hugging Face hub that does not say that the repository or the revision is missing."""


class _Retry(Exception):
    """A hub request failed and may be retried.

    `wait_s` is set only for a rate limit: the seconds to wait, or 0 if the hub gives no duration. `refusal` is the
    error to raise if the server keeps to its answer.
    """

    def __init__(
        self, reason: str, *, answered: bool = True, wait_s: float | None = None, refusal: ModelError | None = None
    ) -> None:
        super().__init__(reason)
        self.answered = answered
        self.wait_s = wait_s
        self.refusal = refusal


class HubClient:
    """A thread-safe HTTP client for one repository at the hub. The constructor raises HubUnavailable if offline.

    The callback `on_wait` receives a description of a rate-limit wait, and "" when the wait is over. Unless
    `with_token`, the hub does not see this account's token.
    """

    def __init__(
        self, repository: str, on_wait: Callable[[str], None] = lambda what: None, *, with_token: bool = True
    ) -> None:
        if offline():
            raise HubUnavailable(f"HF_HUB_OFFLINE forbids to fetch {repository}")
        from huggingface_hub import get_session, get_token

        self.repository = repository
        self.endpoint = (os.environ.get("HF_ENDPOINT") or "https://huggingface.co").rstrip("/")
        #: False once a server has answered a range with the whole file.
        self.has_ranges = True
        #: A running total of the bytes of files that have arrived.
        self.received_bytes = 0
        self._session: Any = get_session()
        implicit = os.environ.get("HF_HUB_DISABLE_IMPLICIT_TOKEN", "").upper() not in ("1", "ON", "YES", "TRUE")
        self._token = get_token() if implicit and with_token else None
        given = os.environ.get("HF_HUB_DOWNLOAD_TIMEOUT", "")
        self._read_s = max(READ_S, int(given) if given.isdigit() else 0)
        self._on_wait = on_wait
        self._answered = False
        self._stopped = threading.Event()

    def stop(self) -> None:
        """Cancel this client: its requests raise HubUnavailable at their next retry pause or chunk of data."""
        self._stopped.set()

    def check_running(self) -> None:
        """Raise HubUnavailable if this client has been cancelled with `stop`."""
        if self._stopped.is_set():
            raise HubUnavailable(f"the download of {self.repository} was cancelled")

    def file_url(self, revision: str, path: str) -> str:
        """The download URL of a file in the repository."""
        return f"{self.endpoint}/{self.repository}/resolve/{quote(revision, safe='')}/{quote(path)}"

    def describe(self, revision: str) -> Any:
        """Fetch the hub API's JSON for a revision, which lists its files' sizes and hashes. Raises ModelError."""
        url = f"{self.endpoint}/api/models/{self.repository}/revision/{quote(revision, safe='')}?blobs=true"

        def attempt() -> bytes:
            response, data = self.send("GET", url, what=f"revision {revision}"), bytearray()
            try:
                for chunk in chunks_of(response):
                    data += chunk
                    if len(data) > MAX_DOCUMENT_BYTES:
                        raise ModelError(f"{self.endpoint} sends an endless list of the files of {self.repository}")
            finally:
                response.close()
            return bytes(data)

        try:
            return json.loads(self.persist(attempt))
        except ValueError, RecursionError:
            raise NotAtHub(f"{self.endpoint} does not list the files of {self.repository}") from None

    def head(self, revision: str, path: str) -> Mapping[str, str]:
        """Send a HEAD request for a file, and return the response headers. Raises ModelError."""
        response = self.persist(lambda: self.send("HEAD", self.file_url(revision, path), what=path))
        response.close()
        headers: Mapping[str, str] = response.headers
        return headers

    def persist[T](self, attempt: Callable[[], T], position: Callable[[], int] = lambda: 0) -> T:
        """Retry the hub request `attempt` with back-off until it succeeds, and return its result.

        `position()` reports the download's progress. Raises ModelError if that does not advance for `SILENT_S` seconds.
        """
        reached, moved_at, limited_s, attempts = position(), time.monotonic(), 0.0, 0
        refusals, pauses = 0, Backoff(RETRY_S, MAX_RETRY_S)
        while True:
            self.check_running()
            try:
                return attempt()
            except _Retry as error:
                failure = error
            attempts += 1
            if position() > reached:
                reached, moved_at, limited_s = position(), time.monotonic(), 0.0
                pauses.reset()
            refusals = refusals + 1 if failure.refusal else 0
            if failure.refusal and refusals >= _FIRST_ATTEMPTS:
                raise failure.refusal
            if failure.wait_s is not None:
                limited_s += self._wait_for_limit(failure.wait_s or max(1.0, limited_s), limited_s)
                moved_at = time.monotonic()
                continue
            if not self._answered and (not failure.answered or attempts >= _FIRST_ATTEMPTS):
                raise HubUnavailable(f"{self.endpoint} does not answer ({failure})", reason=NO_SOURCE)
            if time.monotonic() - moved_at > SILENT_S:
                raise ModelError(
                    f"nothing more of {self.repository} came from {self.endpoint} for {SILENT_S:.0f} s ({failure}): "
                    f"try again to resume",
                    reason=NO_SOURCE,
                )
            self._stopped.wait(pauses.next_s())

    def _wait_for_limit(self, wait_s: float, waited_s: float) -> float:
        advice = "" if self._token else "; a token in HF_TOKEN raises the limit"
        if waited_s + wait_s > MAX_RATE_WAIT_S:
            raise ModelError(f"the hub's rate limit holds back {self.repository} (429): try again later{advice}")
        self._on_wait(f"the hub's rate limit, which ends in {math.ceil(wait_s)} s{advice}")
        self._stopped.wait(wait_s)
        self._on_wait("")
        return wait_s

    def send(self, method: str, url: str, *, what: str, span: tuple[int, int] | None = None) -> Any:
        """Send one request, follow redirects, and return the open response. Call it inside `persist`.

        `span` is the byte range `[start, end)` to request.
        """
        for _ in range(_REDIRECTS):
            # Storage behind a redirect has its own signature, and must not see the token.
            at_hub = self._is_hub(url)
            headers = {"Accept-Encoding": "identity", "User-Agent": "isthmus"}
            if self._token and at_hub:
                headers["Authorization"] = f"Bearer {self._token}"
            if span is not None:
                headers["Range"] = f"bytes={span[0]}-{span[1] - 1}"
            try:
                timeout = (CONNECT_S, self._read_s if self._answered or span else READ_S, READ_S, None)
                request = self._session.build_request(method, url, headers=headers, timeout=timeout)
                response = self._session.send(request, stream=True, follow_redirects=False)
            except Exception as error:  # of whichever HTTP library the hub's uses
                raise _Retry(self._reason(error), answered=False) from error
            status = response.status_code
            # The hub describes a large file in the redirect to its storage.
            if status < 300 or (method == "HEAD" and status < 400 and "x-linked-size" in response.headers):
                self._answered = True
                return response
            response.close()
            if status >= 400 or "location" not in response.headers:
                raise self._failure(status, response.headers, what, url)
            url = urljoin(url, response.headers["location"])
        raise ModelError(f"{self.endpoint} redirects {what} of {self.repository} without end")

    def _reason(self, error: Exception) -> str:
        """Shorten an error to one line and redact the token, which an error about a malformed header may quote."""
        text = one_line(str(error) or type(error).__name__)
        return (text.replace(self._token, "HF_TOKEN") if self._token else text)[:120]

    def _is_hub(self, url: str) -> bool:
        return urlsplit(url)[:2] == urlsplit(self.endpoint)[:2]

    def _failure(self, status: int, headers: Mapping[str, str], what: str, url: str) -> Exception:
        """The exception for an error status from `url`, which is the hub or a host that the hub redirected to."""
        if status == 429:
            return _Retry("rate limit", wait_s=_reset_s(headers))
        if status >= 500 or status == 408:
            return _Retry(f"status {status}")
        code, name, host = headers.get("x-error-code"), self.repository, urlsplit(url).hostname
        if self._is_hub(url) or code in ("RevisionNotFound", "EntryNotFound"):
            return self._refusal(status, headers, what)
        advice = f"{self.endpoint} redirects to {host}, which is not sent your token: set HF_ENDPOINT to the hub itself"
        unknown = ModelError(f"{name} was not found: check its spelling. If it is private, {advice}")
        if code in ("GatedRepo", "RepoNotFound"):
            return ModelError(f"{name} is gated, and {advice}") if code == "GatedRepo" else unknown
        kind, does = (NotAtHub, "does not have") if status == 404 else (ModelError, "refuses")
        refusal = kind(f"{self.endpoint} redirects {what} of {name} to {host}, which {does} it ({status})")
        # The signature of a storage address expires, and the next attempt gets a new one.
        return _Retry(f"status {status}", refusal=unknown if status == 401 else refusal)

    def _refusal(self, status: int, headers: Mapping[str, str], what: str) -> ModelError:
        code, message = headers.get("x-error-code", ""), one_line(headers.get("x-error-message", ""))[:200]
        name, page = self.repository, f"{self.endpoint}/{self.repository}"
        if code == "GatedRepo":
            lacking = "the account of this site's HF_TOKEN" if self._token else f"your account, then {_TOKEN_ADVICE}"
            return ModelError(f"{name} is gated: request access at {page} with {lacking}")
        if status == 401 and self._token and code != "RepoNotFound":
            return ModelError(f"{self.endpoint} rejects this site's token for {name}: renew it, and {_TOKEN_ADVICE}")
        if status == 401 or code == "RepoNotFound":
            advice = "this site's HF_TOKEN has no access to it" if self._token else _TOKEN_ADVICE
            return ModelError(
                f"{name} was not found at {self.endpoint}: check its spelling. If it is private, {advice}"
            )
        if code == "RevisionNotFound":
            return ModelError(f"{name} has no such revision (for {what}): name a branch, a tag or a commit of {page}")
        if status == 404:
            return NotAtHub(f"{self.endpoint} has no {what} of {name} (404): check the spelling")
        advice = (
            f": check the spelling. If it is gated or private, get access at {page} and {_TOKEN_ADVICE}"
            if status == 403
            else ""
        )
        return ModelError(f"{self.endpoint} refuses {what} of {name} ({f'{status} {message}'.strip()}){advice}")


def _reset_s(headers: Mapping[str, str]) -> float:
    """Seconds until a rate limit ends, from `RateLimit: "api";r=0;t=55` or `Retry-After`; 0 if unknown."""
    found = re.search(r"\br=0\s*;\s*t=(\d{1,9})", headers.get("ratelimit", ""))
    found = found or re.fullmatch(r"\s*(\d{1,9})\s*", headers.get("retry-after", ""))
    return 0.0 if found is None else int(found[1]) + 0.5


def chunks_of(response: Any) -> Iterator[bytes]:
    """Yield the body of an open response in chunks. Call it inside `HubClient.persist`, which retries failures."""
    try:
        yield from response.iter_bytes()
    except Exception as error:  # of whichever HTTP library the hub's uses
        raise _Retry(one_line(str(error) or type(error).__name__)[:120]) from error


class RangeReader:
    """Reads one file at the hub with range requests. Sequential reads share a request, and a broken one resumes.

    Only one thread may read at a time. Any thread may close the reader.
    """

    def __init__(self, client: HubClient, commit: str, path: str, size: int) -> None:
        self._client = client
        self._path = path
        self._size = size
        self._url = self._storage = client.file_url(commit, path)
        self._reuses_storage = True
        self._response: Any = None
        self._chunks: Iterator[bytes] = iter(())
        #: The open response has the bytes `[_at, _end)` left, the first of which are in `_chunk`.
        self._chunk = memoryview(b"")
        self._at = self._end = 0
        self._reading = threading.Lock()
        self._closed = False

    def read(self, offset: int, length: int, until: int = 0) -> bytes:
        """Read `length` bytes from `offset`. If a new request is needed, it may reach `until`. Raises ModelError."""
        data = bytearray()

        def attempt() -> None:
            try:
                while len(data) < length:
                    self._advance(offset + len(data), max(until, offset + length))
                    piece = self._take(length - len(data))
                    data.extend(piece)
                    self._client.received_bytes += len(piece)
            except _Retry:
                if self._response is None and self._storage != self._url:
                    self._reuses_storage = False  # its signature may hold for one request only
                self._storage = self._url
                self._drop()
                raise

        with self._reading:
            try:
                self._client.persist(attempt, lambda: len(data))
            finally:
                if self._closed:
                    self._drop()
        return bytes(data)

    def close(self) -> None:
        """Close the open HTTP range request, at once or when the read in progress returns."""
        self._closed = True
        if self._reading.acquire(blocking=False):
            self._drop()
            self._reading.release()

    def _advance(self, offset: int, until: int) -> None:
        """Position the HTTP response stream at byte `offset` of the file, opening a new range request if needed."""
        skips = not self._client.has_ranges and self._at < offset
        if not ((self._at == offset or skips) and offset < self._end):
            self._open(offset, min(until, self._size, offset + MAX_RANGE_BYTES))
        while self._at < offset:
            self._take(offset - self._at)

    def _open(self, start: int, end: int) -> None:
        self._drop()
        response = self._response = self._client.send("GET", self._storage, what=self._path, span=(start, end))
        if self._reuses_storage:
            self._storage = str(response.url)  # requests to the storage do not count against the hub's rate limit
        self._chunks = chunks_of(response)
        if response.status_code != 206:
            self._client.has_ranges &= (start, end) == (0, self._size)
            self._at, self._end = 0, self._size
            return
        found = re.fullmatch(r"bytes (\d+)-(\d+)/(\d+|\*)", response.headers.get("content-range", ""))
        if found is None or not int(found[1]) <= start <= int(found[2]) or found[3] not in ("*", str(self._size)):
            raise ModelError(f"{self._client.endpoint} sends other bytes of {self._path} than were requested")
        self._at, self._end = int(found[1]), int(found[2]) + 1

    def _take(self, maximum: int) -> memoryview:
        self._client.check_running()
        if not self._chunk:
            self._chunk = memoryview(next(self._chunks, b""))
            if not self._chunk:
                raise _Retry("the response ended early")
        piece, self._chunk = self._chunk[:maximum], self._chunk[maximum:]
        self._at += len(piece)
        if self._at == self._end:
            next(self._chunks, None)  # a response that is read to its end leaves the connection for the next one
        return piece

    def _drop(self) -> None:
        if self._response is not None:
            self._response.close()
        self._response, self._chunk, self._at, self._end = None, memoryview(b""), 0, 0
