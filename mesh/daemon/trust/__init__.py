"""Authenticates and authorises callers, and ends everything that belongs to a revoked key.

Every call passes `guard`. `cluster` keeps the site's own identity current, and `account` authenticates processes of the
same OS account. What an admitted user may do with a job is decided in `mesh.daemon.jobs.rights`.
"""
