"""What the prefix cache on disk costs and saves."""
