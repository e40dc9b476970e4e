"""The names of a device that holds several shards of one job."""

#: Separates a device's name from the slot number when one job has a second shard on the device: "cpu0#1".
SLOT = "#"


def device_of(slot: str) -> str:
    """Strip the slot number from a shard's `device`: both "cpu0" and "cpu0#1" give "cpu0"."""
    return slot.partition(SLOT)[0]
