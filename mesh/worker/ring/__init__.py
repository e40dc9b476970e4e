"""A worker's step loop, and the messages between the stages of a ring.

`step_loop` takes commands, and `ring` does one shard's work during an epoch. `scheduling` chooses what a step computes,
`stage` runs it on all shards, and `frames` carry the result over `links` to the next stage. At the last stage,
`sampler` chooses the token.
"""
