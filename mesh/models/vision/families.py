"""The families of vision-language models, and the tokens by which each shows an image to its decoder. Pure.

transformers' processors work this out too, but importing them imports torch, which a helper process cannot afford. So
the sizes are computed here, and the worker gives transformers' image processor the same settings (`options`).
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Final, NamedTuple

from mesh.errors import RequestError

#: The most tiles into which a model cuts one image.
MAX_TILES: Final = 256
#: The most rows of an image for Qwen, 3 to 4 million pixels. Its own settings allow four times as many, which would
#: fill most contexts with one photo.
MAX_QWEN_ROWS: Final = 4096
#: Qwen's processor refuses images whose sides differ by a larger factor.
_MAX_QWEN_RATIO: Final = 200
#: SmolVLM's processor scales no side beyond this.
_MAX_SMOL_SIDE: Final = 4096

Document = Mapping[str, Any]


class ImageTokens(NamedTuple):
    """The text that stands for one image in a prompt. It has `tiles` runs of `rows` image tokens each."""

    text: str
    rows: int
    tiles: int = 1
    #: See `mesh.protocol.images.PromptImage.columns`.
    columns: int = 0
    #: From llama.cpp, which gives no text: the token ids, and the start and the end of each tile among them.
    ids: Sequence[int] = ()
    spans: Sequence[tuple[int, int]] = ()


class VisionFamily(ABC):
    """How one model takes images. `config` is its config.json, and `processor` the settings of its image processor.

    Raises ValueError for settings that cannot be.
    """

    #: The token whose embedding a row of the encoder replaces.
    token: ClassVar[str]
    #: What a chat template writes for an image, and the part of that which `ImageTokens.text` replaces.
    written: ClassVar[str]
    slot: ClassVar[str]
    #: The modules of transformers' base model that make up the encoder.
    modules: ClassVar[tuple[str, ...]]
    #: The argument of the model's forward pass that marks the rows of images, if its masks depend on them.
    mask_argument: ClassVar[str] = ""
    #: Whether the rows of an image have positions in two dimensions.
    mrope: ClassVar[bool] = False

    #: The name of transformers' image processor that needs only Pillow.
    processor_class: str
    #: The most patches that the encoder computes at once.
    max_patches: int

    def __init__(self, config: Document, processor: Document) -> None:
        self.config = config
        kept = ("image_mean", "image_std", "resample", "rescale_factor", "do_rescale", "do_normalize")
        #: The arguments of `processor_class`.
        self.options: dict[str, Any] = {name: processor[name] for name in kept if processor.get(name) is not None}
        self.options["do_convert_rgb"] = True
        #: Whether the rows of an image attend to each other in both directions.
        self.bidirectional = False
        #: How many of the first layers have further features of an image added to their output (DeepStack).
        self.deepstack_layers = 0

    @abstractmethod
    def tokens(self, height: int, width: int) -> ImageTokens:
        """Return the text for an image of so many pixels. Raises RequestError if the model cannot take it."""


class QwenVision(VisionFamily):
    """Qwen2-VL and its successors: an image keeps its proportions, and its rows have positions in two dimensions."""

    token = slot = "<|image_pad|>"
    written = f"<|vision_start|>{token}<|vision_end|>"
    modules = ("visual",)
    mrope = True
    processor_class = "Qwen2VLImageProcessorPil"

    def __init__(self, config: Document, processor: Document) -> None:
        super().__init__(config, processor)
        patch, merge = _number(processor, "patch_size", 14, 64), _number(processor, "merge_size", 2, 8)
        size = {**(processor.get("size") or {}), **{key: value for key, value in processor.items() if value}}
        least = _number(size, "min_pixels" if "min_pixels" in size else "shortest_edge", 56 * 56)
        most = _number(size, "max_pixels" if "max_pixels" in size else "longest_edge", 28 * 28 * 1280)
        self._side = patch * merge
        self._most = min(most, MAX_QWEN_ROWS * self._side**2)
        self._least = min(least, self._most)
        self.max_patches = self._most // patch**2
        self.options |= {
            "size": {"shortest_edge": self._least, "longest_edge": self._most},
            "patch_size": patch,
            "merge_size": merge,
            "temporal_patch_size": _number(processor, "temporal_patch_size", 2, 8),
        }
        if config["model_type"].startswith("qwen3_vl"):
            self.deepstack_layers = len(config["vision_config"].get("deepstack_visual_indexes", (8, 16, 24)))

    def tokens(self, height: int, width: int) -> ImageTokens:
        """Round each side to whole rows, after scaling the image into the model's range of pixels."""
        if max(height, width) > _MAX_QWEN_RATIO * min(height, width):
            raise RequestError(f"one of its sides is more than {_MAX_QWEN_RATIO} times the other")
        side, pixels = self._side, height * width
        down, across = round(height / side), round(width / side)
        if down * across * side**2 > self._most:
            shrink = math.sqrt(pixels / self._most)
            down, across = (max(1, math.floor(each / shrink / side)) for each in (height, width))
        elif down * across * side**2 < self._least:
            grow = math.sqrt(self._least / pixels)
            down, across = (math.ceil(each * grow / side) for each in (height, width))
        return ImageTokens(self.token * (down * across), down * across, columns=across)


class Gemma3Vision(VisionFamily):
    """Gemma 3: every image becomes a square, whose rows attend to each other in both directions."""

    token = "<image_soft_token>"
    written = slot = "<start_of_image>"
    modules = ("vision_tower", "multi_modal_projector")
    mask_argument = "token_type_ids"
    processor_class = "Gemma3ImageProcessorPil"

    def __init__(self, config: Document, processor: Document) -> None:
        super().__init__(config, processor)
        side = _number(config["vision_config"], "image_size", 224, 4096)
        self._rows = _number(config, "mm_tokens_per_image", 256, 4096)
        self.max_patches = (side // _number(config["vision_config"], "patch_size", 16, 64)) ** 2
        self.bidirectional = True
        self.options |= {"size": {"height": side, "width": side}, "do_pan_and_scan": False}

    def tokens(self, height: int, width: int) -> ImageTokens:
        """Return the same text for every image."""
        return ImageTokens(f"\n\n{self.slot}{self.token * self._rows}<end_of_image>\n\n", self._rows)


class Gemma4Vision(VisionFamily):
    """Gemma 4: an image keeps its proportions, and is scaled to a budget of rows."""

    token = written = slot = "<|image|>"
    modules = ("vision_tower", "embed_vision")
    mask_argument = "mm_token_type_ids"
    processor_class = "Gemma4ImageProcessorPil"

    def __init__(self, config: Document, processor: Document) -> None:
        super().__init__(config, processor)
        patch, pool = _number(processor, "patch_size", 16, 64), _number(processor, "pooling_kernel_size", 3, 8)
        self._side, self._budget = patch * pool, _number(processor, "max_soft_tokens", 280, 4096)
        self.max_patches = self._budget * pool**2
        self.bidirectional = config["text_config"].get("use_bidirectional_attention") == "vision"
        self.options |= {"patch_size": patch, "pooling_kernel_size": pool, "max_soft_tokens": self._budget}

    def tokens(self, height: int, width: int) -> ImageTokens:
        """Scale the image to the budget's area, and round each side down to whole rows."""
        scale = math.sqrt(self._budget * self._side**2 / (height * width))
        down, across = (math.floor(scale * each / self._side) for each in (height, width))
        rows = down * across or min(max(height, width) // min(height, width), self._budget)
        return ImageTokens(f"<|image>{self.token * rows}<image|>", rows)


class SmolVision(VisionFamily):
    """SmolVLM and Idefics3: an image is cut into square tiles, which a small copy of the whole image follows."""

    token = written = slot = "<image>"
    modules = ("vision_model", "connector")
    _AROUND = "<fake_token_around_image>"

    def __init__(self, config: Document, processor: Document) -> None:
        super().__init__(config, processor)
        self.processor_class = f"{'SmolVLM' if config['model_type'] == 'smolvlm' else 'Idefics3'}ImageProcessorPil"
        self._tile = _number(processor.get("max_image_size") or {}, "longest_edge", 364, _MAX_SMOL_SIDE)
        self._longest = _number(processor.get("size") or {}, "longest_edge", 4 * 364, _MAX_SMOL_SIDE)
        self._splits = processor.get("do_image_splitting") is not False
        patches = (self._tile // _number(config["vision_config"], "patch_size", 32, 64)) ** 2
        self._rows = patches // _number(config, "scale_factor", 2, 16) ** 2
        tiles = 1 + self._splits * math.ceil(self._longest / self._tile) ** 2
        if tiles > MAX_TILES or not self._rows:
            raise ValueError(f"an image would have {tiles} tiles of {self._rows} tokens")
        self.max_patches = tiles * patches
        self.options |= {
            "size": {"longest_edge": self._longest},
            "max_image_size": {"longest_edge": self._tile},
            "do_image_splitting": self._splits,
        }

    def tokens(self, height: int, width: int) -> ImageTokens:
        """Name each tile by its row and column."""
        run, (down, across) = self.token * self._rows, self._grid(height, width)
        whole = f"{self._AROUND}<global-img>{run}{self._AROUND}"
        if down * across == 1:
            return ImageTokens(whole, self._rows)
        lines = (
            "".join(f"{self._AROUND}<row_{row}_col_{column}>{run}" for column in range(1, across + 1))
            for row in range(1, down + 1)
        )
        return ImageTokens("\n".join((*lines, "", whole)), self._rows, down * across + 1)

    def _grid(self, height: int, width: int) -> tuple[int, int]:
        """The tiles down and across, after the processor's two resizings: to the longest edge, then to whole tiles."""
        if not self._splits:
            return 1, 1

        def other(longer: int, height: int, width: int) -> int:
            return int(longer / (width / height)) if width >= height else int(longer * (width / height))

        shorter = other(self._longest, height, width)
        shorter = max(shorter + shorter % 2, 1)
        height, width = (shorter, self._longest) if width >= height else (self._longest, shorter)
        many = math.ceil(max(height, width) / self._tile)
        few = math.ceil(other(many * self._tile, height, width) / self._tile)
        return (few, many) if width >= height else (many, few)


#: By the `model_type` of config.json.
FAMILIES: Final[Mapping[str, type[VisionFamily]]] = {
    **dict.fromkeys(("qwen2_vl", "qwen2_5_vl", "qwen3_vl", "qwen3_vl_moe", "qwen3_5", "qwen3_5_moe"), QwenVision),
    "gemma3": Gemma3Vision,
    "gemma4": Gemma4Vision,
    **dict.fromkeys(("idefics3", "smolvlm"), SmolVision),
}
#: The same in words, for refusals.
SUPPORTED: Final = "Qwen-VL, Qwen3.5, Gemma 3 and 4, or SmolVLM"


def _number(document: Document, name: str, default: int, most: int = 1 << 31) -> int:
    """A setting that is a whole number from 1 to `most`; `default` is transformers'. Raises ValueError."""
    value = default if document.get(name) is None else document[name]
    if type(value) is not int or not 1 <= value <= most:
        raise ValueError(f"{name} is {value!r:.40}")
    return value
