"""Accelerators of any other backend that llama.cpp lists, such as OpenVINO, CANN, Hexagon and OpenCL."""

from __future__ import annotations

from typing import Final

from mesh.devices.vendors.hardware import Vendor

VENDOR: Final = Vendor(kind="ggml", maker="")
