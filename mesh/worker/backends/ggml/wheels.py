"""Which wheel of `xllamacpp` has llama.cpp for a vendor's GPUs. Loads nothing.

PyPI has the wheels for CPUs and for Apple's Metal. The others are on the makers' own index.
"""

from __future__ import annotations

import re
from typing import Final

#: The version in pyproject.toml. Its last number is llama.cpp's release.
VERSION: Final = "2026.10.11549"
RELEASE: Final = "b" + VERSION.rpartition(".")[2]
PINNED: Final = f"xllamacpp=={VERSION}"
#: The SHA-256 of that version's source package on PyPI, which has all of llama.cpp.
SOURCE_SHA256: Final = "c17ee1163006f70726abb9f72137830818f3d8cb60bfc34cb232d08428eaa22b"
_INDEX: Final = "https://xorbitsai.github.io/xllamacpp/whl"
#: By vendor and major version of its toolkit: a wheel runs with any toolkit of the same major version, but not with
#: any driver: see `mesh.devices.vendors.cuda.driver_problem`.
_VARIANTS: Final = {
    ("nvidia", "12"): "cu128",
    ("nvidia", "13"): "cu132",
    ("amd", "6"): "rocm-6.4.1",
    ("amd", "7"): "rocm-7.2.4",
}
VULKAN: Final = "vulkan"
VARIANTS: Final = (*_VARIANTS.values(), VULKAN)
#: NVIDIA's packages with the libraries that a variant links to.
RUNTIMES: Final = {
    "cu128": ("nvidia-cuda-runtime-cu12~=12.8", "nvidia-cublas-cu12~=12.8"),
    "cu132": ("nvidia-cuda-runtime~=13.0", "nvidia-cublas~=13.0"),
}


def variant(vendor: str, version: str = "") -> str:
    """The wheel's variant for a vendor's GPUs on Linux.

    `version` is that of CUDA for "nvidia" and of ROCm for "amd". Any other vendor or version gets the Vulkan wheel,
    which needs only the graphics driver.
    """
    return _VARIANTS.get((vendor, re.split(r"\D", version)[0]), VULKAN)


def index(name: str) -> str:
    """The address of the package index that has one of `VARIANTS`."""
    return f"{_INDEX}/{name}"
