"""A model of which only a shard's blocks are there loads as the whole one does, and says where a block is missing."""

import pytest
import torch

from benchmarks.families.layouts import assignments
from benchmarks.families.tiny import write
from mesh.errors import ModelMissing
from mesh.weights.cache import WeightsCache
from mesh.weights.ranges import spans, wanted
from mesh.weights.scan import scan
from mesh.worker.backends.pytorch.stage import StageModel
from mesh.worker.loader.checkpoint import Safetensors
from mesh.worker.loader.skeleton import look
from mesh.worker.loader.source import open_model
from tests.support.worker.small_models import COLUMNS, FAMILIES, LAYERS, VOCAB, build, shards, step, whole


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """By family, once: a folder with random weights."""
    kept = {}

    def get(name):
        if name not in kept:
            kept[name] = tmp_path_factory.mktemp("model")
            build(name).save_pretrained(kept[name])
        return kept[name]

    return get


def cuts(path):
    """The unequal shards of two stages."""
    first = whole(path, stage=0, stages=2, end=2)
    last = whole(path, stage=1, stages=2, start=2, end=LAYERS)
    return [
        *shards(first, cuts=[0, 2, 3], columns=[0, 50, COLUMNS], vocabulary=[0, 0, 0]),
        *shards(last, cuts=[0, 1, 3], columns=[0, 10, COLUMNS], vocabulary=[0, 40, VOCAB]),
    ]


@pytest.fixture
def read(monkeypatch):
    """The offset and the length of everything that is read from safetensors."""
    read = []
    pread = Safetensors._pread

    def watched(self, stored, into, offset):
        read.append((stored.offset + offset, len(into)))
        pread(self, stored, into, offset)

    monkeypatch.setattr(Safetensors, "_pread", watched)
    return read


@pytest.mark.parametrize(
    ("family", "layout"), [("gpt_oss", "stages"), ("deepseek_v3", "stages"), ("deepseek_v3", "unequal")]
)
def test_what_is_read_is_foreseen_where_a_plan_counts_in_other_units_than_the_files(tmp_path, read, family, layout):
    write(family, tmp_path)
    manifest, source = scan(tmp_path, "m"), open_model(str(tmp_path))
    spec = look(source, torch.float32, family).spec(name=family, dtype="float32", tied=source.tied, where=family)
    for part in (shard for stage in assignments(tmp_path, spec, layout) for shard in stage):
        read.clear()
        StageModel.load(part, general=True)
        foreseen = [(start, end) for _, start, end in spans(manifest, part)]
        assert read and all(any(low <= at and at + size <= high for low, high in foreseen) for at, size in read)


@pytest.mark.parametrize("name", FAMILIES)
def test_a_shard_reads_no_byte_that_was_not_foreseen(folder, name, read):
    path = folder(name)
    manifest = scan(path, "m")
    for part in cuts(path):
        read.clear()
        StageModel.load(part, general=not FAMILIES[name][2])
        foreseen = sorted((start, end) for _, start, end in spans(manifest, part))
        for start, length in read:
            assert any(low <= start and start + length <= high for low, high in foreseen), (name, part, start)
        assert sum(length for _, length in read) >= 0.95 * sum(high - low for low, high in foreseen)


def test_a_shard_loads_from_a_cache_that_holds_its_blocks_alone(folder, tmp_path):
    path = folder("llama with biases")
    manifest = scan(path, "m")
    cached = WeightsCache(tmp_path, 1 << 40).open(manifest)
    part = whole(str(cached.folder))
    with pytest.raises(Exception, match=r"damaged or truncated|config"):
        StageModel.load(part)
    for block in wanted(manifest, None):
        file, offset, length = manifest.place(block)
        with (path / manifest.files[file].name).open("rb") as source:
            source.seek(offset)
            assert cached.write(block, source.read(length))
    if len(cached.have) < manifest.blocks:
        with pytest.raises(ModelMissing, match="is not here"):
            StageModel.load(part)
    for block in wanted(manifest, part):
        file, offset, length = manifest.place(block)
        with (path / manifest.files[file].name).open("rb") as source:
            source.seek(offset)
            cached.write(block, source.read(length))
    ours = step(StageModel.load(part), 0, [1, 2, 3])
    torch.testing.assert_close(ours, step(StageModel.load(whole(path)), 0, [1, 2, 3]))
