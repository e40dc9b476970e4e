"""Plans a running job again and moves as few weights as possible.

`keep` weighs the best new ring against rings that leave weights in place, which may be `loaded` in workers or `cached`
on disk. `measured` corrects the devices' speeds by what the job has seen, and `standby` places spare workers.
"""
