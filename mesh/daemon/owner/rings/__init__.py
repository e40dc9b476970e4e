"""A job's rings: `wanted` says which it should have, `reconciler` starts and ends them, and `runner` runs one."""
