"""What named drills, scenario files on real peers and the demo share: sites on this machine, faults, and requests.

`ground` starts sites in their `surroundings`. `timeline` and `injector` do the `faults`. `answers` asks a job with one
of the `prompts`, and compares the tokens.
"""
