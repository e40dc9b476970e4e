"""The worker process: one for each job and device. It computes one shard.

Begin at `process`. The daemon's commands arrive through `inbox`, and events go back through `outbox`. `loading` loads
the shard into one of the `backends`: llama.cpp, PyTorch or JAX. `ring` has the step loop, which exchanges hidden states
with other workers, and `speculative` drafts tokens.
"""
