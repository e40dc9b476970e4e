"""Takes secrets out of text that others may read: logs, error messages and support bundles. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

HIDDEN: Final = "***"
#: How invitations, access tokens and API keys begin.
SECRET_PREFIX: Final = re.compile(r"isthmus(?:-access|(?:-key|-api)?[0-9]+\.)")
#: The words that mark the name of a variable, an option or a URL's parameter as that of a secret.
_SECRET_WORD: Final = (
    r"(?:token|invite|invitation|pass(?:word|wd|phrase)|secret|credential|signature|(?:api|access)[-_]?key)"
)
_SECRET_NAME: Final = re.compile(rf"(?:.*[-_])?{_SECRET_WORD}", re.IGNORECASE)
_SECRETS: Final = (
    # The login in a URL, but not the placeholder in advice. A password may have a "/" or "@", which a port has not.
    re.compile(r"(?<=://)(?!USER:PASSWORD@)(?:[^\s/:\[]{0,256}:(?![0-9]{1,5}[/,;])\S{0,512}|[^\s/,;]{1,512})(?=@)"),
    re.compile(rf"(?P<kept>[?&](?:[\w-]{{0,40}}{_SECRET_WORD}|key|sig)=)[^\s&\"']+", re.IGNORECASE),
    re.compile(r"(?P<kept>\b(?:Bearer|Basic) )(?=[\w.~+/=-]{0,64}[0-9=])[\w.~+/=-]{12,}"),
    re.compile(rf"{SECRET_PREFIX.pattern}(?:[0-9]+\.)?[\w=+/-]{{16}}[\w.=+/-]*|\bhf_[A-Za-z0-9]{{30,}}"),
)
_PROXY_PASSWORD: Final = re.compile(r"(?:\w+://)?+[^:]*:(.+)@")
#: A shorter value would match ordinary words and numbers.
_MIN_SECRET_CHARACTERS: Final = 6


def redacted(text: str, secrets: Iterable[str] = ()) -> str:
    """`text` without these `secrets`, logins and keys in URLs, and whatever looks like a token or an invitation."""
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= _MIN_SECRET_CHARACTERS:
            text = text.replace(secret, HIDDEN)
    for pattern in _SECRETS:
        text = pattern.sub(lambda match: (match.groupdict().get("kept") or "") + HIDDEN, text)
    return text


def redacted_document(document: Any, redact: Callable[[str], str] = redacted) -> Any:
    """A JSON document with `redact` applied to each of its strings."""
    if isinstance(document, dict):
        return {redacted_document(key, redact): redacted_document(each, redact) for key, each in document.items()}
    if isinstance(document, list | tuple):
        return [redacted_document(each, redact) for each in document]
    return redact(document) if isinstance(document, str) else document


def names_secret(name: str) -> bool:
    """Whether a variable or an option is named like one that holds a secret."""
    return _SECRET_NAME.fullmatch(name) is not None


def secrets_in(env: Mapping[str, str]) -> list[str]:
    """The values of the environment variables that are named like secrets, and the passwords of proxies."""
    logins = (_PROXY_PASSWORD.match(value) for name, value in env.items() if name.upper().endswith("_PROXY"))
    return [*(value for name, value in env.items() if names_secret(name)), *(login[1] for login in logins if login)]
