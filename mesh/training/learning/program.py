"""The user's program: loads it from its text, and explains its errors by the line that raised them."""

from __future__ import annotations

import ast
import hashlib
import inspect
import linecache
import os
import re
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from mesh.common.atomic_file import replacing
from mesh.errors import MeshError, RequestError
from mesh.training.learning import examples, text
from mesh.training.learning.schedule import recording_schedulers
from mesh.training.options import TrainingOptions
from mesh.training.part import TrainingAssignment
from mesh.worker.blame import describe

#: The module name for the user's program, whose own name might shadow a library.
MODULE: Final = "training_program"
#: PyTorch's out-of-memory messages, for device and host memory.
_NO_MEMORY: Final = re.compile("out of memory|can't allocate memory")


class Setup(NamedTuple):
    """The module, data and optimiser to train with."""

    module: Any
    batches: Any
    optimiser: Any
    held_out: Iterable[Any] | None = None
    #: Stepped automatically after each step.
    schedulers: Sequence[Any] = ()
    #: Stepped by the user's program itself.
    own_schedulers: Sequence[Any] = ()


def make(part: TrainingAssignment) -> Setup:
    """Build the model, batches and optimiser of a training, from the user's program or the named model.

    Raises RequestError.
    """
    if part.model:
        return Setup(*text.set_up(part.model, texts_of(part), TrainingOptions.parse(part.options), part.device))
    with recording_schedulers() as schedulers:
        made = _run(part)
    if not isinstance(made, tuple) or len(made) < 3:
        found = f"{len(made)} values" if isinstance(made, tuple) else type(made).__name__
        what = f"{part.name}: {part.function} returned {found}"
        raise RequestError(f"{what}: return a module, its batches and an optimiser")
    return _setup(part, made, [each for each in schedulers if each.optimizer is made[2]])


def texts_of(part: TrainingAssignment) -> Iterable[Any]:
    """Return the examples that a model is fine-tuned on, from the program or the file `data`. Raises RequestError."""
    made = _run(part)
    if not isinstance(made, Iterable) or isinstance(made, str):
        raise RequestError(f"{part.name}: {part.function} returned {type(made).__name__}: return several texts")
    if isinstance(made, Mapping):  # iterating it would give its keys
        raise RequestError(f"{part.name}: {part.function} returned a mapping: return the texts of one split")
    return made


def _run(part: TrainingAssignment) -> Any:
    """Call the program's function with the site's data, or read the file `data` if there is no function."""
    if part.function:
        _make_importable(part)
        if not part.with_token:
            _log_out_of_hub()
    function = load(part.program, part.name, part.function) if part.function else examples.read
    return _called(function, part.name, part.data)


def _log_out_of_hub() -> None:
    """Keep the site's token from the Hugging Face libraries, in this process and in those that it starts."""
    from huggingface_hub import constants

    for variable in ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"):
        os.environ.pop(variable, None)
    os.environ["HF_TOKEN_PATH"] = constants.HF_TOKEN_PATH = os.devnull


def _setup(part: TrainingAssignment, made: tuple[Any, ...], found: list[Any]) -> Setup:
    """Build a `Setup` from the program's return values.

    `found` are all schedulers that the program created for the optimiser, whether it returned them or not.
    """
    returned, held_out = [], None
    for each in made[3:]:
        if isinstance(each, LRScheduler):
            returned.append(each)
        elif isinstance(each, list | tuple) and each and all(isinstance(one, LRScheduler) for one in each):
            returned += each
        elif isinstance(each, Iterable) and not isinstance(each, str | Mapping) and held_out is None:
            held_out = each
        elif each is not None:
            what = f"{part.name}: {part.function} returned {type(each).__name__} behind the optimiser"
            raise RequestError(f"{what}: only schedulers of PyTorch and held-out batches may follow it")
    others = [each for each in found if each not in returned]
    # A program without `.step` cannot step its schedulers, so we do. An unstepped one may keep the rate at 0.
    if others and not returned and not any(_is_step(node) for node in ast.walk(ast.parse(part.program))):
        returned, others = others, []
    if any(isinstance(each, ReduceLROnPlateau) for each in returned):
        raise RequestError(
            f"{part.name}: ReduceLROnPlateau needs a metric that all sites agree on: take a schedule by steps"
        )
    return Setup(made[0], made[1], made[2], held_out, returned, others)


def _is_step(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and node.attr == "step"


def _make_importable(part: TrainingAssignment) -> None:
    """Write the program to a folder on `sys.path`, so that spawned DataLoader workers can import it by name."""
    if not part.folder:
        return
    code = f"__file__ = {part.name!a}\nexec(compile({part.program!a}, __file__, 'exec'))\n"
    folder = Path(part.folder, ".programs", hashlib.sha256(code.encode()).hexdigest()[:16])
    with suppress(OSError):  # a full disk is reported with the first checkpoint
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with replacing(folder / f"{MODULE}.py") as file:
            file.write_text(code, "ascii")
        sys.path.insert(0, str(folder))


def load(source: str, name: str, function: str) -> Callable[..., Any]:
    """Execute the program's source and return its `function`. Raises RequestError if it fails or has none."""
    module = ModuleType(MODULE)
    module.__file__ = name
    sys.modules[MODULE] = module
    linecache.cache[name] = (len(source), None, source.splitlines(keepends=True), name)
    try:
        exec(compile(source, name, "exec", dont_inherit=True), module.__dict__)
    except (Exception, SystemExit) as error:
        raise RequestError(explained(error, name)) from None
    found = getattr(module, function, None)
    if not callable(found):
        raise RequestError(f"{name} has no function {function!r:.80}")
    return found  # type: ignore[no-any-return]


def _called(function: Callable[..., Any], name: str, data: str) -> Any:
    """Call the setup function of the user's training program, passing `data` if it takes an argument.

    Raises RequestError if the function fails.
    """
    try:
        return function(data) if inspect.signature(function).parameters else function()
    except (Exception, SystemExit) as error:
        raise RequestError(explained(error, name)) from None


def explained(error: BaseException, name: str) -> str:
    """Describe an error in one line, prefixed with the innermost line number of the user's program in its traceback."""
    if isinstance(error, MeshError):
        return str(error)
    lines = [each.lineno for each in traceback.extract_tb(error.__traceback__) if each.filename == name]
    if isinstance(error, SyntaxError) and error.filename == name:
        lines = [error.lineno]
    at = f"{name}:{lines[-1]}" if lines else name
    if isinstance(error, SystemExit):
        return f"{at}: it ends the process (as argparse does for words that it does not know): return instead"
    if isinstance(error, MemoryError) or _NO_MEMORY.search(str(error)):
        return f"{at}: out of memory: take a smaller module or smaller batches, or a device with more memory"
    return f"{at}: {describe(error) if isinstance(error, Exception) else type(error).__name__}"
