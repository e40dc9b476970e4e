"""The `messages` and `store` of the prefix cache's disk tier. docs/design/inference.md has the design.

The first stage decides what is saved, fetched and loaded (`mesh.worker.ring.scheduling.disk_tier`), and each shard
moves its own layers between its backend and its disk (`mesh.worker.ring.cache.shard_disk`).
"""
