"""What an ollama Modelfile adds to the requests for its model: SYSTEM, MESSAGE, PARAMETER and TEMPLATE. Pure.

A Modelfile belongs to a name and not to a job, because several names share one blob and so one job. It is applied where
a request is built: by the client, or by the helper of the peer that takes an HTTP request.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from mesh.errors import ModelError, RequestError

#: The most bytes of a Modelfile as JSON, and of each of its layers in ollama's store.
MAX_MODELFILE_BYTES: Final = 1 << 20
#: ollama's default of `repeat_last_n`, and the window that holds any text.
REPEAT_LAST_N, _WHOLE_TEXT = 64, 2**32 - 1
#: The parameters that are options of a request, with their names there. Most others say how ollama loads a model.
_OPTIONS: Final = {
    **{name: name for name in ("temperature", "top_k", "top_p", "min_p", "seed", "stop")},
    **{name: name for name in ("presence_penalty", "frequency_penalty")},
    "repeat_penalty": "repetition_penalty",
    "num_predict": "max_tokens",
}


@dataclass(frozen=True)
class Modelfile:
    """The instructions of one Modelfile. `parameters` have ollama's names, and `template` is in Go's syntax."""

    system: str = ""
    #: The role and the content of each MESSAGE.
    messages: tuple[tuple[str, str], ...] = ()
    parameters: dict[str, Any] = field(default_factory=dict)
    template: str = ""

    @classmethod
    def read(cls, text: str | bytes) -> Modelfile | None:
        """Parse the output of `written`, which may be untrusted. Returns None for an empty text. Raises ModelError."""
        if not text:
            return None
        from mesh.common.codec import Malformed, convert  # most clients never need it

        try:
            if len(text) > MAX_MODELFILE_BYTES:
                raise Malformed(f"it has more than {MAX_MODELFILE_BYTES} bytes")
            found = convert(json.loads(text), cls)
            json.dumps(asdict(found), ensure_ascii=False, allow_nan=False).encode()  # half a surrogate pair, or NaN
        except (ValueError, RecursionError) as error:
            raise ModelError(f"the Modelfile cannot be read: {error!s:.200}") from None
        return found

    def written(self) -> str:
        """The Modelfile as JSON."""
        return json.dumps(asdict(self))

    def options(self) -> dict[str, Any]:
        """The PARAMETERs as `mesh.protocol.options.Options`. Their values are checked with the request.

        Raises RequestError for one that would change the answer, and has no such option.
        """
        if self.parameters.get("typical_p", 1) != 1:
            raise RequestError("PARAMETER typical_p of this model's Modelfile is not supported", field="model")
        found = {ours: self.parameters[name] for name, ours in _OPTIONS.items() if name in self.parameters}
        if found.get("max_tokens") in (0, -1, -2):
            found["max_tokens"] = _WHOLE_TEXT
        if found.get("top_k") == -1:
            found["top_k"] = 0
        if found.get("top_p") == 0:
            found |= {"top_p": 1.0, "top_k": 1}
        if type(seed := found.pop("seed", -1)) is int and seed != -1:  # -1 is a random one
            found["seed"] = seed % 2**64
        return found

    def before(self, messages: Sequence[Any]) -> list[dict[str, str]]:
        """The messages that precede a chat's own. A chat that begins with a system message replaces SYSTEM."""
        has_own = bool(messages) and isinstance(messages[0], Mapping) and messages[0].get("role") == "system"
        system = [("system", self.system)] if self.system and not has_own else []
        return [{"role": role, "content": content} for role, content in (*system, *self.messages)]


def penalty_window(repeat_last_n: object) -> int:
    """How many of the last tokens ollama's penalties count. A negative `repeat_last_n` means all of them."""
    if isinstance(repeat_last_n, bool) or not isinstance(repeat_last_n, int | float):
        return REPEAT_LAST_N
    return int(repeat_last_n) if 0 <= repeat_last_n < _WHOLE_TEXT else _WHOLE_TEXT


def context_of(num_ctx: object) -> int:
    """The context that ollama's `num_ctx` asks for. Returns 0 for anything but a positive number."""
    return int(min(num_ctx, _WHOLE_TEXT)) if isinstance(num_ctx, int | float) and num_ctx > 0 else 0
