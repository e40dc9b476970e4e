"""All-reduce, all-gather, scatter and broadcast between the ranks of a tensor-parallel group.

Programs use `ranks.Group`. Ranks of one host reduce over `shared_memory`, or with their GPUs' `vendor` library. Others
`exchange` messages by one of the `algorithms`, which `choice` picks.
"""
