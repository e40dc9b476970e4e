"""The drills of failover, over sites, lengths of text and drafts.

`cells` says what is run, `runs` runs it, and `results` keeps and judges what came of it.
"""
