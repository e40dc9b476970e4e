"""Writes models into a store as `ollama create` does."""

import hashlib
import json


def create(store, name, weights, **instructions):
    """Add `library/NAME:latest`. `instructions` are layers by their kind: texts, or values to write as JSON."""
    layers = []
    for kind, value in {"model": weights, **instructions}.items():
        data = value if isinstance(value, bytes) else (value if isinstance(value, str) else json.dumps(value)).encode()
        digest = hashlib.sha256(data).hexdigest()
        (store / "blobs").mkdir(parents=True, exist_ok=True)
        if not (blob := store / "blobs" / f"sha256-{digest}").exists():
            blob.write_bytes(data)
        layers.append({"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{digest}"})
    manifest = store / "manifests/registry.ollama.ai/library" / name / "latest"
    manifest.parent.mkdir(parents=True, exist_ok=True)
    manifest.write_text(json.dumps({"layers": layers}))
    return manifest
