"""What a stage costs in bytes and seconds, and how its work is split between devices.

Begin at `stage`. Its times come from `computing`, and its bytes from `weights` and `memory`. `stage_split` divides one
stage among its devices, and `layer_balance` divides the layers among the stages.
"""
