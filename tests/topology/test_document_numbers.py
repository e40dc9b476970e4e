"""Documents that programs build are read, whatever kind of number those programs computed."""

from types import MappingProxyType

import numpy as np
import pytest

from tests.support.topology.meshes import mesh, site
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


def test_numpys_comparisons_and_any_mapping_are_read():
    device = device_with(preliminary=np.float64(1) > 0, flops=MappingProxyType({"float32": np.float32(2**30)}))
    assert device.preliminary is True and device.flops == {"float32": 2**30}


def test_a_region_may_be_null_and_links_a_generator():
    snapshot = mesh([site("a"), site("b")], {"a-b": 30.0})
    document = snapshot.to_dict()
    document["sites"][0]["region"], document["links"] = None, iter(document["links"])
    read = Snapshot.from_dict(document)
    assert (read.sites[0].region, read.links) == ("", snapshot.links)
