"""A Hugging Face hub on loopback, which can be slow, break off, refuse, damage files and lack features."""

import hashlib
import http.server
import json
import re
import threading
import time
from urllib.parse import unquote, urlsplit

COMMIT = "0123456789abcdef0123456789abcdef01234567"
LARGE = (".safetensors", ".gguf", ".bin")


def files_of(folder):
    """The content of a folder, as a repository's."""
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


class MockHub:
    """`repositories` maps ids to files. As at the real hub, large files lie behind a redirect to another address."""

    def __init__(self):
        self.repositories = {}
        self.gated, self.token = set(), "hf_right"
        self.lists = self.has_ranges = True
        #: The commit of all repositories, and the hash by which Git names their small files.
        self.commit, self.git_hash = COMMIT, hashlib.sha1
        #: Large files: after how many bytes a response breaks off, and at what rate it is sent.
        self.cut_after = self.bytes_per_s = None
        #: Paths that are sent with a wrong byte in the middle.
        self.damaged = set()
        #: Gets the method and the path of a request, and may return the status and the headers of a refusal.
        self.refuse = lambda method, path: None
        #: (method, path, headers) of each request, and (path, first byte, bytes) of what was sent of files.
        self.requests, self.sent = [], []
        self._etags = {}
        self._servers = [_Server(self), _Server(self)]
        self.endpoint, self.storage = (f"http://127.0.0.1:{server.server_port}" for server in self._servers)

    def __enter__(self):
        self._threads = [threading.Thread(target=server.serve_forever, args=(0.01,)) for server in self._servers]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error):
        for server, thread in zip(self._servers, self._threads, strict=True):
            server.shutdown()
            thread.join()
            server.server_close()

    def environment(self, home):
        """The variables under which a process uses this hub, with its cache below `home`."""
        return {"HF_ENDPOINT": self.endpoint, "HF_HOME": str(home), "HF_HUB_CACHE": str(home / "hub"),
                "HF_HUB_OFFLINE": "0", "HF_TOKEN": ""}  # fmt: skip

    def use(self, monkeypatch, home):
        """Let this process and those that it starts use this hub."""
        from huggingface_hub import constants  # which are read from the environment once

        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_TOKEN_PATH", str(home / "token"))
        for key, value in self.environment(home).items():
            monkeypatch.setenv(key, value)

    def weights_sent(self):
        return sum(count for path, _, count in self.sent if path.endswith(LARGE))

    def etag(self, path, data):
        if (path, data) not in self._etags:
            large = path.endswith(LARGE)
            found = hashlib.sha256(data) if large else self.git_hash(b"blob %d\0" % len(data) + data)
            self._etags[path, data] = found.hexdigest()
        return self._etags[path, data]


class _Server(http.server.ThreadingHTTPServer):
    def __init__(self, hub):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.hub = hub

    def handle_error(self, request, address):
        pass  # clients hang up in the middle of a response


class _Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        hub, path = self.server.hub, unquote(urlsplit(self.path).path)
        hub.requests.append((self.command, path, dict(self.headers)))
        if refusal := hub.refuse(self.command, path):
            return self._answer(*refusal)
        found = re.fullmatch(r"(/api/models|/storage)?/([^/]+/[^/]+)/(?:revision|resolve)/([^/]+)/?(.*)", path)
        if found is None or (found[1] == "/api/models" and not hub.lists):
            return self._answer(404)
        kind, typed, revision, name = found.groups()
        repository = next((each for each in hub.repositories if each.lower() == typed.lower()), None)
        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        if token and token not in (hub.token, "hf_other"):
            return self._answer(401, {"X-Error-Message": "Invalid credentials in Authorization header"})
        if repository is None:
            return self._answer(404, {"X-Error-Code": "RepoNotFound"}) if token else self._answer(401)
        if repository != typed:
            return self._answer(307, {"Location": self.path.replace(typed, repository)})
        if revision not in ("main", hub.commit):
            return self._answer(404, {"X-Error-Code": "RevisionNotFound"})
        if kind == "/api/models":
            return self._list(repository)
        if not kind and repository in hub.gated and token != hub.token:
            return self._answer(403 if token else 401, {"X-Error-Code": "GatedRepo"})
        return self._file(name, hub.repositories[repository].get(name), redirects=not kind)

    do_HEAD = do_GET

    def _list(self, repository):
        hub, siblings = self.server.hub, []
        for name, data in hub.repositories[repository].items():
            etag = hub.etag(name, data)
            hashed = {"lfs": {"sha256": etag}, "blobId": "0" * 40} if name.endswith(LARGE) else {"blobId": etag}
            siblings.append({"rfilename": name, "size": len(data), **hashed})
        gated = "manual" if repository in hub.gated else False
        body = json.dumps({"id": repository, "gated": gated, "sha": hub.commit, "siblings": siblings}).encode()
        self._answer(200, length=len(body))
        self.wfile.write(body)

    def _file(self, name, data, *, redirects):
        hub = self.server.hub
        if data is None:
            return self._answer(404, {"X-Error-Code": "EntryNotFound"})
        large, etag = name.endswith(LARGE), f'"{hub.etag(name, data)}"'
        if large and redirects:
            linked = {"X-Linked-Etag": etag, "X-Linked-Size": len(data), "X-Repo-Commit": hub.commit}
            return self._answer(302, {"Location": f"{hub.storage}/storage{self.path}", **linked})
        if name in hub.damaged:
            middle = len(data) // 2
            data = data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]
        start, end, headers = 0, len(data), {"ETag": etag, "X-Repo-Commit": hub.commit}
        if span := hub.has_ranges and re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", "")):
            start, end = int(span[1]), min(end, int(span[2]) + 1)
            headers["Content-Range"] = f"bytes {start}-{end - 1}/{len(data)}"
        self._answer(206 if span else 200, headers, end - start)
        if large and hub.cut_after:
            end = min(end, start + hub.cut_after)
        for offset in range(start, end, 1 << 16) if self.command == "GET" else ():
            piece = data[offset : min(end, offset + (1 << 16))]
            if large and hub.bytes_per_s:
                time.sleep(len(piece) / hub.bytes_per_s)
            hub.sent.append((name, offset, len(piece)))
            self.wfile.write(piece)
        return None

    def _answer(self, status, headers=None, length=0):
        self.send_response(status)
        for key, value in {**(headers or {}), "Content-Length": length}.items():
            self.send_header(key, str(value))
        self.end_headers()
