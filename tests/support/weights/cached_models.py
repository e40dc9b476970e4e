"""Models for a cache of weights."""

import hashlib

from mesh.models.blocks.manifest import BLOCK_BYTES, FileEntry, Manifest


def model(name, *sizes):
    """A manifest and the bytes of its blocks, one file of `sizes` blocks each."""
    files, blocks = [], []
    for number, size in enumerate(sizes):
        data = [bytes([number, block, ord(name[0]), 0]) * (BLOCK_BYTES // 4) for block in range(size)]
        data[-1] = data[-1][:100]
        length = (size - 1) * BLOCK_BYTES + 100
        files.append(FileEntry(f"f{number}", length, 0, b"".join(hashlib.sha256(each).digest() for each in data)))
        blocks += data
    return Manifest(name, tuple(files), ()), blocks
