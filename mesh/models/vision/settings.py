"""Reads from a model's folder whether and how it takes images. Imports neither torch nor transformers."""

from __future__ import annotations

from pathlib import Path

from mesh.errors import ModelError, one_line
from mesh.models.files import IMAGE_FILES, read_json
from mesh.models.vision.families import FAMILIES, VisionFamily
from mesh.models.vision.projector import OUTLINES, ProjectorVision


def read_vision(folder: Path) -> VisionFamily | None:
    """Return the `VisionFamily` of a model; None if it has no supported encoder, or no settings of an image processor.

    Raises ModelError if those settings are damaged.
    """
    if all((folder / name).is_file() for name in OUTLINES):
        return ProjectorVision(folder)
    paths = [path for name in IMAGE_FILES if (path := folder / name).is_file()]
    config = read_json(folder / "config.json") if paths and (folder / "config.json").is_file() else None
    if not isinstance(config, dict) or not config.get("vision_config") or str(config.get("model_type")) not in FAMILIES:
        return None
    try:
        for path in paths:
            settings = read_json(path)
            if (processor := settings.get("image_processor") if path.name == IMAGE_FILES[0] else settings) is not None:
                return FAMILIES[config["model_type"]](config, processor)
    except (ValueError, TypeError, AttributeError, KeyError) as error:
        raise ModelError(f"{folder}: its settings for images are damaged ({one_line(error)[:100]})") from None
    return None
