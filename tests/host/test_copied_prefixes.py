"""Entries of the disk tier travel between sites whole, and nothing else does."""

import pytest

from mesh.common.prefix_folder import PrefixFolder
from mesh.daemon.host.prefixes import PIECE_BYTES, SitePrefixes
from mesh.daemon.serving.nearby_prefixes import StoredEntry, lacking
from mesh.errors import RequestError
from mesh.protocol.disk_keys import KV, KeyChain, name_of
from mesh.worker.ring.disk.store import EntryStore

SEGMENT = KeyChain(bytes(40), list(range(200))).segment(128)


def entry(first, stop, layout="cpu"):
    return SEGMENT.entry(KV, name_of(layout), first, stop)


def tier(path, max_bytes=1 << 26):
    folder = PrefixFolder(str(path), max_bytes, 3600.0)
    return SitePrefixes(folder, is_on=True), EntryStore(folder)


@pytest.mark.parametrize(("max_bytes", "arrives"), [(1 << 26, True), (PIECE_BYTES, False)])
async def test_an_entry_arrives_whole_or_leaves_nothing(tmp_path, max_bytes, arrives):
    (source, written), (target, read) = tier(tmp_path / "a"), tier(tmp_path / "b", max_bytes)
    records = [b"k" * PIECE_BYTES, b"v" * PIECE_BYTES]
    written.write(SEGMENT, entry(0, 2), records)
    paths = [*await source.entries([SEGMENT.folder]), f"{SEGMENT.folder}/{entry(2, 4).name}"]
    await target.copy(paths, lambda piece: source.read(piece.path, piece.offset))
    assert read.read(SEGMENT, entry(0, 2)) == (records if arrives else [])
    assert len([*tmp_path.glob("b/*/*/*")]) == arrives


@pytest.mark.parametrize("path", ["secret", ".", f"{SEGMENT.folder}/../../secret", f"../{entry(0, 1).name}"])
async def test_only_entries_are_listed_read_and_written(tmp_path, path):
    site, _ = tier(tmp_path)
    assert await site.entries([path]) == {}
    for call, second in ((site.read, 0), (lambda each, read: site.copy([each], read), None)):
        with pytest.raises(RequestError, match="names no entry"):
            await call(path, second)


def test_a_stage_copies_only_what_completes_its_layers():
    held = {"ring": entry(0, 2), "same": entry(0, 2), "rest": entry(2, 4), "unlike": entry(2, 6, "gpu")}
    stored = [StoredEntry(site, "", each, 1) for site, each in held.items()]
    assert [[each.site for each in lacking(stored, 0, stop, ["ring"])] for stop in (2, 3, 6)] == [[], ["rest"], []]
