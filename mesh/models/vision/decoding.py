"""Decodes the image files that users send, with Pillow. Only helpers and workers import this, never the daemon."""

from __future__ import annotations

import io
import warnings
from typing import Final

from PIL import Image, ImageOps, UnidentifiedImageError

from mesh.errors import RequestError, one_line

#: The formats that the APIs of OpenAI and Anthropic take. Pillow's other decoders stay unused: some start programs.
FORMATS: Final = ("PNG", "JPEG", "WEBP", "GIF")
#: The most pixels of one image. An 8K screenshot fits, and takes 128 MiB once it is decoded.
MAX_PIXELS: Final = 1 << 25


def decode(data: bytes) -> Image.Image:
    """Decode an image, or the first frame of an animation, and turn it upright as its EXIF data says.

    Raises RequestError, with a message whose subject is "it", if the file is unknown, damaged or too large.
    """
    too_large = f"more than {MAX_PIXELS:,} pixels: scale it down"
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            image = Image.open(io.BytesIO(data), formats=FORMATS)
            if image.width * image.height > MAX_PIXELS:
                raise RequestError(f"it has {image.width} x {image.height}, {too_large}")
            ImageOps.exif_transpose(image, in_place=True)
            image.load()
    except RequestError:
        raise
    except Image.DecompressionBombError:
        raise RequestError(f"it has {too_large}") from None
    except UnidentifiedImageError:
        raise RequestError("it is no PNG, JPEG, WebP or GIF file") from None
    except Exception as error:  # each decoder has exceptions of its own
        raise RequestError(f"its file is damaged ({one_line(error)[:100]})") from None
    if image.mode.startswith("I"):  # grey in 16 bits, which a conversion to RGB would clip at 255
        return image.convert("I").point(lambda value: value / 256).convert("L")
    return image
