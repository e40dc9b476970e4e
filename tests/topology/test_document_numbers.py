"""Documents that programs build are read, whatever kind of number those programs computed."""

import numpy as np
import pytest
from meshes import mesh, site

from topology import Snapshot


def device_with(**fields):
    document = mesh([site("a")], {}).to_dict()
    document["sites"][0]["devices"][0].update(fields)
    return Snapshot.from_dict(document).sites[0].devices[0]


@pytest.mark.parametrize("number", [24e9, 24e9 + 0.4, np.int64(24e9), np.float64(24e9)])
def test_any_number_counts_bytes_and_speeds(number):
    device = device_with(free_bytes=number, flops={"float32": number})
    assert (device.free_bytes, type(device.free_bytes)) == (24_000_000_000, int)
    assert device.flops == {"float32": number}


def test_text_is_no_number():
    with pytest.raises(TypeError, match="free_bytes"):
        device_with(free_bytes="plenty")
