"""Finds a model's layers, the modules before and after them, and whether the model can be split between layers.

The forward pass is traced once for one token, with weights that take no memory and pass-through layers. Modules called
before the first layer belong to the first stage, those called after the last layer to the last stage, and those never
called, such as a vision tower, to none. Autograd shows which of a layer's arguments depend on the tokens. Those have to
cross a cut (`boundary`), which they can if the layer before returned them, or if all layers get the same.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, TypeGuard

import torch
from torch import nn

from mesh.worker.loader.boundary import Boundary, CarriedState, handed_on

#: What a layer returns: the hidden states, or a tuple of so many values of which they are the first.
_FORMS = (0, 2, 1, 3)
#: The paths of encoders for other modalities.
_ENCODER = re.compile("vision|visual|image|audio|projector")
#: The end of a rotary embedding's path. Every stage computes that module itself.
_ROTARY = "rotary_emb"
_TAKES_MORE = "its layers take more than the hidden states of the layer before"


@dataclass
class ModelStructure:
    """A model's parts. Modules are known by their paths; `layers` is empty where none were found."""

    path: str
    layers: nn.ModuleList
    #: Modules whose own parameters are needed to get to the first layer, and from the last one on.
    before: frozenset[str] = frozenset()
    after: frozenset[str] = frozenset()
    #: The form of a layer's return value: see `_FORMS`.
    form: int = 0
    #: Why it cannot be cut between layers; empty where it can.
    whole: str = ""
    boundary: Boundary = field(default_factory=Boundary)

    @property
    def outside(self) -> frozenset[str]:
        """The paths of the modules that a forward pass calls before or after the layers."""
        return self.before | self.after

    @property
    def everywhere(self) -> frozenset[str]:
        """The paths of the modules whose weights every stage needs: rotary embeddings may learn their frequencies."""
        return frozenset(path for path in self.before if path.endswith(_ROTARY))


class _Done(Exception):
    """Raised to stop the trace when the LM head is reached."""


@dataclass
class _Seen:
    """What one traced forward pass observed."""

    calls: int = 0
    #: What the last layer returned.
    given: tuple[torch.Tensor, ...] = ()
    #: The first layer's arguments that depend on the tokens, by index or keyword, without the hidden states.
    constant: dict[int | str, torch.Tensor] = field(default_factory=dict)
    states: set[CarriedState] = field(default_factory=set)
    before: set[str] = field(default_factory=set)
    after: set[str] = field(default_factory=set)
    why: str = ""


def anatomy(model: Any, device: str = "cpu") -> ModelStructure:
    """Trace a model without weights (`skeleton`) to find its structure. Materialises its buffers and non-layer modules.

    Parameters outside the layers become zeros that take no memory: for masks and positions, a stage runs the modules
    before its layers even if another stage has their weights.
    """
    path, layers = _layers(model)
    make_buffers(model, device)
    inside = {id(module) for module in layers.modules()}
    for module in model.modules():
        if id(module) not in inside:
            for name, parameter in module._parameters.items():
                if parameter is not None:
                    module._parameters[name] = _nothing(parameter, device)
            for name, buffer in module._buffers.items():
                if buffer is not None and buffer.is_meta:
                    module._buffers[name] = torch.zeros(buffer.shape, dtype=buffer.dtype, device=device)
    found = ModelStructure(path, layers)
    reason = ""
    for form in _FORMS:
        seen = _Seen()
        try:
            _look(model, layers, seen, form, device)
        except Exception:  # the wrong form, or a family that does as it likes
            seen.why = seen.why or "?"
        if seen.why:
            reason = reason if seen.why == "?" else seen.why
            continue
        found.before, found.after, found.form = frozenset(seen.before), frozenset(seen.after), form
        found.boundary = _boundary(seen)
        return found
    found.whole = reason or "it does more between its layers than hand on hidden states"
    found.before = found.after = frozenset(name for name, module in model.named_modules() if id(module) not in inside)
    return found


def _boundary(seen: _Seen) -> Boundary:
    hidden = CarriedState("floats", tuple(seen.given[0].shape[2:]), output=0)
    others = sorted((each for each in seen.states if each.size), key=lambda each: (each.kind != "floats", repr(each)))
    return Boundary((hidden, *others), plain=not seen.states and len(hidden.shape) == 1)


def _layers(model: Any) -> tuple[str, nn.ModuleList]:
    """Return the path and `ModuleList` of the model's layers: the list of the configured length with the most weights.

    Nested lists do not count, and those of other modalities come last.
    """
    count = getattr(model.config.get_text_config(decoder=True), "num_hidden_layers", None)
    lists: list[tuple[bool, int, str, nn.ModuleList]] = []
    for path, module in model.named_modules():
        if isinstance(module, nn.ModuleList) and not any(path.startswith(f"{other}.") for _, _, other, _ in lists):
            size = sum(parameter.numel() for parameter in module.parameters())
            lists.append((len(module) == count and not _ENCODER.search(path), size, path, module))
    if not lists:
        return "", nn.ModuleList()
    *_, path, found = max(lists, key=lambda each: each[:2])
    return path, found


def make_buffers(model: Any, device: str) -> None:
    """Compute the buffers that are in no file, such as the frequencies of rotary embeddings."""
    # Models within models know their own modules.
    owners = {
        id(module): each for each in model.modules() if hasattr(each, "_init_weights") for module in each.modules()
    }
    for module in model.modules():
        temporary = [name for name in module._non_persistent_buffers_set if module._buffers[name] is not None]
        for name in temporary:
            module._buffers[name] = torch.empty_like(module._buffers[name], device=device)
        if temporary:
            owners[id(module)]._init_weights(module)


def _nothing(like: torch.Tensor, device: str) -> nn.Parameter:
    """Return a placeholder parameter of the same shape and dtype that takes the memory of one element."""
    return nn.Parameter(torch.zeros((), dtype=like.dtype, device=device).expand(like.shape), requires_grad=False)


def _look(model: Any, layers: nn.ModuleList, seen: _Seen, form: int, device: str) -> None:
    """Run the model once up to its LM head, with stub layers that return `form`, and record the trace in `seen`."""
    tokens = torch.zeros((1, 1), dtype=torch.long, device=device)
    hooks = [*_watch(model, layers, seen)]
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    if embedding is not None:
        hooks.append(embedding.register_forward_hook(lambda module, given, found: found.detach().requires_grad_() * 1))
    if head is not None:
        hooks.append(head.register_forward_pre_hook(_stop))
    rotary = (module for path, module in model.named_modules() if path.endswith(_ROTARY))
    at_hand = {id(parameter) for module in (layers, *rotary) for parameter in module.parameters()}
    outside = [parameter for parameter in model.parameters() if id(parameter) not in at_hand]
    config = model.config.get_text_config(decoder=True)
    former = [layer.forward for layer in layers]
    for place, layer in enumerate(layers):
        layer.forward = _passing(place, list(inspect.signature(layer.forward).parameters), seen, form, tokens, config)
    try:
        for parameter in outside:
            parameter.requires_grad_(parameter.is_floating_point())
        with torch.enable_grad():
            model(input_ids=tokens, use_cache=False)
    except _Done:
        pass
    finally:
        for parameter in outside:
            parameter.requires_grad_(False)
        for layer, forward in zip(layers, former, strict=True):
            layer.forward = forward
        for hook in hooks:
            hook.remove()
    if not seen.why and seen.calls != len(layers):
        seen.why = "it does not call its layers once, one after the other"
    if not seen.why and any(str(mode).startswith("reuse") for mode in getattr(config, "kv_sharing_modes", None) or ()):
        seen.why = "its layers use the keys and values of earlier ones"


def _stop(module: nn.Module, given: Any) -> None:
    raise _Done


def _watch(model: Any, layers: nn.ModuleList, seen: _Seen) -> Iterator[Any]:
    """Note which modules outside the layers are called before them, and which after."""
    inside = {id(module) for module in layers.modules()}
    head = model.get_output_embeddings()
    seen.after.add("")  # what lies in the model itself: nobody sees it leave, since the head ends the pass
    for path, module in model.named_modules():
        if id(module) in inside:
            continue

        def enters(module: nn.Module, *given: Any, path: str = path) -> None:
            (seen.after if seen.calls else seen.before).add(path)

        def leaves(module: nn.Module, *given: Any, path: str = path) -> None:
            if seen.calls:
                seen.after.add(path)

        if module is head:
            seen.after.add(path)
        else:
            yield module.register_forward_pre_hook(enters)
            yield module.register_forward_hook(leaves)


def _passing(  # noqa: PLR0917
    place: int, names: list[str], seen: _Seen, form: int, tokens: torch.Tensor, config: Any
) -> Callable[..., Any]:
    """Return a stub `forward` for a layer, which passes its hidden states through and inspects its other arguments.

    `names` are the parameters of the layer's own `forward`.
    """

    def forward(*args: Any, **options: Any) -> Any:
        arguments: list[tuple[int | str, Any]] = [*enumerate(args), *options.items()]
        (_, states), *rest = arguments
        if seen.calls != place:
            seen.why = seen.why or "it does not call its layers once, one after the other"
        seen.calls += 1
        if place and states is not seen.given[0]:
            raise TypeError("this is not what the layer before gave")
        if not _by_token(states) or states.dim() < 3:
            seen.why = seen.why or "its layers do not hand on hidden states token by token"
        for key, value in rest:
            if _of_tokens(value, tokens):
                if not place:
                    seen.constant[key] = value
                state = _carried(key, names[key] if isinstance(key, int) else key, value, seen, config)
                if state is None:
                    seen.why = seen.why or _TAKES_MORE
                else:
                    seen.states.add(state)
        if not seen.constant.keys() <= dict(rest).keys():
            seen.why = seen.why or _TAKES_MORE
        seen.given = (states, *[states * 1 for _ in range(form - 1)])
        return seen.given if form else states

    return forward


def _carried(key: int | str, name: str, value: Any, seen: _Seen, config: Any) -> CarriedState | None:
    """Describe how a layer's argument that depends on the tokens crosses a cut. None if it cannot."""
    output = next((index for index, each in enumerate(seen.given) if index and each is value), None)
    if output is not None:
        return handed_on(name, output, config)
    if not _by_token(value) or value is not seen.constant.get(key):
        return None
    return CarriedState("floats" if value.is_floating_point() else "token", tuple(value.shape[2:]), argument=key)


def _by_token(value: Any) -> TypeGuard[torch.Tensor]:
    """Whether a traced value is a tensor [sequences, count, ...]."""
    return isinstance(value, torch.Tensor) and value.shape[:2] == (1, 1)


def _of_tokens(value: Any, tokens: torch.Tensor) -> bool:
    """Whether a layer's traced argument depends on the token ids or on weights before the layers."""
    if isinstance(value, torch.Tensor):
        return value.requires_grad or value.untyped_storage().data_ptr() == tokens.untyped_storage().data_ptr()
    if isinstance(value, dict):
        return any(_of_tokens(each, tokens) for each in value.values())
    return isinstance(value, list | tuple) and any(_of_tokens(each, tokens) for each in value)
