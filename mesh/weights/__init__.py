"""The weight store: caches model weights in hashed blocks, and transfers them to sites that lack the files.

The `store` runs in a `process` of its own, which the daemon reaches through `calls`. `scan` hashes a model, and
`ranges` says which blocks a shard needs. These arrive by `transfer` from other sites, or from the `hub`. They stay in
the `cache` by the rules of `eviction`.
"""
