"""The forms in which a model's name is written: URLs, hub names, paths, and short names. No I/O.

A hub name is `OWNER/NAME`, then optionally `:QUANTISATION` or `/FILE.gguf`, then optionally `@REVISION`.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import parse_qs, unquote, urlsplit

from mesh.errors import ModelError
from mesh.models.gguf_names import QUANTISATION, is_gguf, without_gguf
from mesh.models.hub import REPOSITORY

_HUB_HOSTS: Final = ("huggingface.co", "www.huggingface.co", "hf.co", "www.hf.co")
_OLLAMA_HOSTS: Final = ("ollama.com", "www.ollama.com", "registry.ollama.ai", "ollama.ai")
#: First path segments of hub URLs that are not model owners.
_NOT_MODELS: Final = ("datasets", "spaces", "collections", "papers", "blog", "docs")
#: Path segments of a repository URL that are followed by a revision.
_VIEWS: Final = ("tree", "blob", "resolve", "raw", "commit")
_SCHEME: Final = re.compile(r"([a-z][a-z0-9+.-]*)://", re.IGNORECASE)
_REPOSITORY: Final = re.compile(REPOSITORY)
_TAGGED: Final = re.compile(rf"(.+?)[-:._]({QUANTISATION})", re.IGNORECASE)
_WORD: Final = re.compile(r"[^\W\d_]+|\d+(?:\.\d+)?")
#: A folder or file of the hub's cache: the owner, the name, and the path below the snapshot.
_SNAPSHOT: Final = re.compile(r"(?<![^\s'\"(])/[^\s'\"]*?/models--([^\s/]+?)--([^\s/]+)/snapshots/[0-9a-f]+")

#: Ollama's clients add this tag to a name that has none.
LATEST: Final = ":latest"
EXAMPLE: Final = "such as bartowski/SmolLM2-135M-Instruct-GGUF:Q4_K_M"


def without_url(text: str, endpoint: str = "") -> str:
    """Extract the model name from a Hugging Face or Ollama library URL. Text that is not a URL is returned unchanged.

    `endpoint` is the URL of a mirror of the hub. Raises ModelError for a URL that names no model there.
    """
    mirror = endpoint.rstrip("/") + "/"
    if endpoint and text.startswith(mirror):
        text = f"{_HUB_HOSTS[0]}/{text.removeprefix(mirror)}"
    scheme = _SCHEME.match(text)
    rest = text[scheme.end() :] if scheme else text
    kind, host = scheme[1].lower() if scheme else "", rest.partition("/")[0].lower()
    if kind in ("hf", "huggingface") and host not in _HUB_HOSTS:
        return rest.strip("/").removeprefix("models/")
    if kind == "ollama" or (host in _OLLAMA_HOSTS and "/" in rest):
        path = rest if kind == "ollama" else rest.partition("/")[2]
        return re.split("[?#]", path)[0].strip("/").removeprefix("library/").removesuffix("/tags")
    if kind == "file":
        return unquote(rest)
    if host in _HUB_HOSTS and (scheme or "/" in rest):
        return _of_hub_url(text, rest)
    if scheme:
        raise ModelError(
            f"{host or text!r:.100} is not the Hugging Face hub: download the file and give its path, or set "
            f"HF_ENDPOINT at the peer if it is a mirror"
        )
    return text


def _of_hub_url(text: str, rest: str) -> str:
    url = urlsplit(f"//{rest}")
    parts = [unquote(part) for part in url.path.split("/") if part]
    if parts[:2] == ["api", "models"]:
        del parts[:2]
    if len(parts) == 1 and parts[0] not in (*_NOT_MODELS, "models"):
        return parts[0]  # the hub's oldest models have no owner in their URL
    if len(parts) < 2 or parts[0] in _NOT_MODELS:
        raise ModelError(f"{text!r:.200} is not the page of a model: give its URL or its id, {EXAMPLE}")
    repository, below, revision = f"{parts[0]}/{parts[1].removesuffix('.git')}", parts[2:], "main"
    if len(below) > 1 and below[0] in _VIEWS:
        length = 3 if below[1:3] in (["refs", "pr"], ["refs", "heads"], ["refs", "tags"]) else 1
        revision, below = "/".join(below[1 : 1 + length]), below[1 + length :]
    path = parse_qs(url.query).get("show_file_info", ["/".join(below)])[0]
    if is_gguf(path):
        repository += f"/{path}"
    elif re.fullmatch(QUANTISATION, path, re.IGNORECASE):  # split files lie in a folder of that name
        repository += f":{path}"
    return repository if revision == "main" else f"{repository}@{revision}"


def is_path(text: str) -> bool:
    """Whether a model name is clearly a file system path: `.`, `..`, or starting with `/`, `./`, `../` or `~`."""
    return text.startswith(("/", "./", "../", "~")) or text in (".", "..")


def repository_of(name: str) -> str:
    """Return the `OWNER/NAME` that a Hugging Face model name starts with; empty for any other text."""
    found = _REPOSITORY.match(name)
    return found[0] if found and ".." not in name else ""


def last_part(name: str) -> str:
    """A model's name without its owner or folders."""
    model, at, revision = name.partition("@") if repository_of(name) else (name, "", "")
    return model.rstrip("/").rpartition("/")[2] + at + revision


def listed_name(model: str) -> str:
    """The name under which sites list a model that they hold. That of a GGUF file has no folder and no suffix."""
    is_at_hub = bool(repository_of(model)) and model.count("/") > 1
    return without_gguf(model.rpartition("/")[2]) or model if is_gguf(model) and not is_at_hub else model


def ollama_listed_name(name: str) -> str:
    """The name under which sites list ollama's `HOST/OWNER/MODEL:TAG`: `OWNER-MODEL:TAG`."""
    return "-".join(name.split("/")[-2:])


def name_key(name: str) -> str:
    """What is left of a name without letter case, `:latest` and `.gguf`, none of which tell models apart."""
    return without_gguf(name.casefold().removesuffix(LATEST))


def words(name: str) -> tuple[str, ...]:
    """Split a model name into lower-case words for comparison: `llama3.1:8b` and `Llama-3.1-8B` give the same words."""
    return tuple(_WORD.findall(name_key(name)))


def split_quantisation(name: str) -> tuple[str, str]:
    """Split a name such as `llama3.1:8b-q4_K_M` into the model and its upper-case quantisation, which may be empty."""
    found = _TAGGED.fullmatch(name)
    return (found[1], found[2].upper()) if found else (name, "")


def without_snapshots(text: str) -> str:
    """Replace each path to a Hugging Face cache snapshot in `text` with the model's `OWNER/NAME`."""
    return _SNAPSHOT.sub(r"\1/\2", text) if "/snapshots/" in text else text
