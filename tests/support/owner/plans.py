"""Plans that a test states shard by shard."""

from topology.model import ModelSpec
from topology.plan import Plan, Predicted, Shard, Stage

MODEL = ModelSpec("toy", 6, 64, 4, 2, 16, 128, 128, False, "float32", 256)


def shard(site, device="cpu0", kv_heads=(0, 2), **held):
    return Shard(site, device, kv_heads, (0, 128), (0, 0), 1, **held)


def plan(*stages, model=MODEL):
    found = tuple(Stage(start, end, tuple(shards)) for start, end, *shards in stages)
    return Plan(model, "pipeline", 256, found, Predicted(1, 1, 0, 1, 1), ())
