"""Direct requests: a site that has a whole ring of another site's job answers its own callers from that ring."""
