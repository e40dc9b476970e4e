"""Proposes the candidates of a ring. Nothing here ends an epoch or releases a worker: `decision.decide` chooses.

| module | proposes | for a ring that |
|---|---|---|
| `at_hand` | its standbys, the target of its move, or the same plan again | has just failed |
| `replacements` | the planner's new plans, and stopgaps | is down, or loads |
| `returns` | a former plan whose sites are back | is down, or loads |
| `renewals` | other KV caches, standbys or paths | serves |
| `moves` | other devices, or its mirrors | serves |
| `growth` | a longer context | serves |
"""
