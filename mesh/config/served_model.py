"""An entry of `serve` in a peer's configuration: a model that the mesh serves whenever this site is up."""

from __future__ import annotations

import json
import re
from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, field_validator, model_validator
from pydantic_settings import NoDecode

#: The maximum number of entries per site: gossip publishes a key for each.
MAX_SERVED = 64


class ServedModel(BaseModel):
    """What `mesh submit` takes. `users` may use the job beside the administrators. A string is the `model` alone."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    model: str
    name: str = ""
    strategy: Literal["auto", "tensor_parallelism", "pipeline"] = "auto"
    constraints: dict[str, Any] = {}
    users: tuple[str, ...] = ()

    @model_validator(mode="before")
    @classmethod
    def _table(cls, value: object) -> object:
        table = {"model": value} if isinstance(value, str) else value
        if not isinstance(table, dict) or "model" not in table:
            raise ValueError('each entry needs a model, such as model = "smollm2:135m"')
        for key in sorted(table.keys() - cls.model_fields.keys()):
            raise ValueError(f"an entry has no key {key}; known are {', '.join(cls.model_fields)}")
        return table

    @field_validator("model")
    @classmethod
    def _model(cls, model: str) -> str:
        if not 0 < len(model.strip()) <= 1024 or not model.isprintable():
            raise ValueError("the name of a model has 1 to 1024 printable characters")
        return model.strip()

    @field_validator("name")
    @classmethod
    def _name(cls, name: str) -> str:
        if len(name) > 64 or " " in name or not name.isprintable():
            raise ValueError("a name has up to 64 printable characters, and no space")
        return name

    @field_validator("users")
    @classmethod
    def _users(cls, users: tuple[str, ...]) -> tuple[str, ...]:
        if not all(re.fullmatch(r"@members|(local@)?[A-Za-z0-9][A-Za-z0-9._-]{0,62}", user.strip()) for user in users):
            raise ValueError("a user is the name in a token, local@SITE, or @members")
        return tuple(user.strip() for user in users)

    @field_validator("constraints")
    @classmethod
    def _constraints(cls, constraints: dict[str, Any]) -> dict[str, Any]:
        """Validate and normalise the constraints, so that equivalent entries at different sites compare equal."""
        # topology imports networkx, so only a configuration with constraints waits for that.
        from topology import ConstraintError, Constraints

        try:
            return dict(Constraints.parse(constraints).to_dict())
        except ConstraintError as error:
            raise ValueError(str(error)) from None


def _entries(value: object) -> object:
    """Normalise `serve` to a list. An environment variable holds JSON, or models separated by spaces or `;`."""
    if isinstance(value, str) and value.lstrip().startswith(("[", "{")):
        try:
            value = json.loads(value)
        except ValueError, RecursionError:
            raise ValueError("it starts like JSON but is not; write models separated by spaces") from None
    elif isinstance(value, str):
        value = value.replace(";", " ").split()
    if isinstance(value, list | tuple) and len(value) > MAX_SERVED:
        raise ValueError(f"a site lists {MAX_SERVED} models at most")
    return [value] if isinstance(value, dict) else value


ServedModels = Annotated[tuple[ServedModel, ...], NoDecode, BeforeValidator(_entries)]
