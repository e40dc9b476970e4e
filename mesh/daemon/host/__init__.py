"""The host side of a job: runs workers and provides model weights for any owner.

An owner's calls arrive at `service`, and `requests` validates them. `supervisor` reserves memory for each worker,
`workers` runs the processes, and `loading` gives them their shards from `weights`. `site_load` is what the peer
publishes of all this. `fencing` says whom the site obeys, and `worker_cache` keeps the workers that no ring uses.
"""
