"""Reads `engine_options`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel, ValidationError

from mesh.errors import ConfigError


def read_options[M: BaseModel](kind: type[M], given: Mapping[str, Any]) -> M:
    """Validate a launcher's options against its pydantic model. Raises ConfigError for the first invalid one."""
    try:
        return kind(**given)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        known = ", ".join(kind.model_fields)
        name = ".".join(map(str, first["loc"]))
        raise ConfigError(f"engine_options: {name}: {first['msg']}; there are {known}") from None
