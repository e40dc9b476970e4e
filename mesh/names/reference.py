"""The typed reference to a model, and its parser. Pure. `mesh.names.rules` says what a reference means."""

from __future__ import annotations

import re
from enum import Enum, auto
from pathlib import Path
from typing import Final, NamedTuple

from mesh.errors import ModelError
from mesh.models.gguf_names import is_gguf
from mesh.models.hub import HubName, repository_in
from mesh.names.forms import LATEST, is_path, without_url

#: Longer names are not looked up: comparing them would take long, and no model has one.
MAX_NAME_CHARACTERS: Final = 1024
#: How a model is named by its content: see `mesh.models.blocks.manifest`.
_ROOT: Final = re.compile(r"root:([0-9a-f]{64})")


class Form(Enum):
    """The ways to write a model's name."""

    PATH = auto()
    ROOT = auto()
    #: With a slash: a hub name, ollama's name with its owner, or a path below a store.
    QUALIFIED = auto()
    #: Without a slash: a listed name, an alias, a name of the catalog, or a job's id.
    SHORT = auto()
    #: What can be no model's name.
    INVALID = auto()


class ModelRef(NamedTuple):
    """A parsed name: the text as it was `typed`, and the `name` in it, without a URL around it or `:latest`."""

    form: Form
    typed: str
    name: str
    #: Why a URL is invalid.
    problem: str = ""

    @classmethod
    def resolved(cls, model: str) -> ModelRef:
        """The reference for a result of `ModelIndex.model`, which records and messages carry as text."""
        if is_path(model) or model.startswith("root:"):
            return cls(Form.PATH if is_path(model) else Form.ROOT, model, model)
        return cls(Form.QUALIFIED if "/" in model else Form.SHORT, model, model)

    @property
    def root(self) -> bytes | None:
        """The hash in a name such as `root:3f9a...`; None for any other name."""
        match = _ROOT.fullmatch(self.name)
        return None if match is None else bytes.fromhex(match[1])

    @property
    def hub(self) -> HubName | None:
        """The parts of a hub name; None for any other name."""
        return HubName.parse(self.name)

    @property
    def may_be_at_hub(self) -> bool:
        """Whether the hub is asked for the model if no file has this name. `FOLDER/NAME.gguf` is only a path."""
        return self.hub is not None and not (is_gguf(self.name) and self.name.count("/") == 1)

    @property
    def snapshot(self) -> HubName | None:
        """The repository, commit and file of a path in the hub's cache; None for any other name."""
        home, _, below = self.name.rpartition("/snapshots/")
        commit, _, file = below.rstrip("/").partition("/")
        repository = repository_in(Path(home))
        return HubName(repository, commit, file=file) if repository and commit else None

    @property
    def shown(self) -> str:
        """The name for users and other sites: a hub name, the repository of a snapshot, or a path's last part."""
        if self.hub is not None:
            return self.name
        if (snapshot := self.snapshot) and not snapshot.file:
            return snapshot.repository
        return Path(self.name).name or self.name


def parse(typed: str, endpoint: str = "") -> ModelRef:
    """Parse any text as a model's name. `endpoint` is the URL of a mirror of the Hugging Face hub."""
    if not typed or len(typed) > MAX_NAME_CHARACTERS or not typed.strip().isprintable():
        return ModelRef(Form.INVALID, typed, typed)
    try:
        name = without_url(typed.strip(), endpoint)
    except (ModelError, ValueError) as error:
        return ModelRef(Form.INVALID, typed, typed, str(error))
    form = ModelRef.resolved(name).form
    if form in (Form.PATH, Form.ROOT):
        return ModelRef(form, typed, name)
    return ModelRef(form, typed, name.rstrip("/").removesuffix(LATEST) or name)
