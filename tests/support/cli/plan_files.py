"""The documents of a cluster and of a model, for `mesh plan --cluster`."""

DEVICE = {
    "name": "gpu0",
    "vendor": "nvidia",
    "kind": "cuda",
    "memory_bytes": 80 * 10**9,
    "flops": {"bfloat16": 3e14},
    "memory_bandwidth_bytes_per_s": 2e12,
    "price_per_hour": 2.0,
}
CLUSTER = {
    "sites": [
        {"name": "fra", "region": "eu", "devices": [DEVICE, {**DEVICE, "name": "gpu1", "memory_bytes": 40 * 10**9}]},
        {"name": "nyc", "region": "us", "devices": [DEVICE]},
        {"name": "sfo", "region": "us", "devices": [DEVICE]},
    ],
    "links": [
        {"from": "fra", "to": "nyc", "rtt_ms": 88, "bandwidth_bytes_per_s": 125e6, "loss": 0},
        {"from": "nyc", "to": "sfo", "rtt_ms": 70, "bandwidth_bytes_per_s": 125e6, "loss": 0},
    ],
}
MODEL = {
    "layers": 80,
    "hidden": 8192,
    "heads": 64,
    "kv_heads": 8,
    "head_dim": 128,
    "intermediate": 28672,
    "vocab": 128256,
    "tied_embeddings": False,
    "bytes_per_parameter": 2,
}
