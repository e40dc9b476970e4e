"""The reasons of a plan, and what to change where none fits.

`plan_reasons` writes `Plan.why`. If nothing fits, `eviction` looks for jobs to evict, `shortfall` says what is missing,
and `relax` finds the smallest change of the constraints that would help.
"""
