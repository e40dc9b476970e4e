"""How this peer sees and reaches the mesh: snapshots, links, calls to other peers, relays.

Begin at `view`, which builds the planner's snapshot from gossip, with the links of `pairs`. `calls` reaches other
peers. Sites that cannot dial each other use `nat` or `relaying`. `presence` and `health` describe the mesh to people.
"""
