"""The page at `/` of every peer: the mesh, its jobs, and a chat, live in a browser."""
