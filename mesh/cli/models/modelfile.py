"""Applies the Modelfile of a model in ollama's store to the options of a command."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import typer

    from mesh.client.blocking import Mesh


def modelfile_options(mesh: Mesh, model: str, command: typer.Context) -> Any:
    """The options that a model's Modelfile puts in place of the command's defaults. Flags that were typed stay."""
    modelfile = mesh.modelfile(model)
    if modelfile is None:
        return {}
    typed = {name for name in command.params if getattr(command.get_parameter_source(name), "name", "") != "DEFAULT"}
    return {"modelfile": modelfile} | {name: value for name, value in modelfile.options().items() if name not in typed}
