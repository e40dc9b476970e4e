"""Sleep and wake: a site stops its own machine when idle, and a waker starts it again within a budget.

`sleep` has the rules of the site that sleeps. `life` and `budget` have the waker's rules, which `waker` carries out.
`service` connects both sides through the gossip `entry`. `mesh.daemon.jobs.sleepers` chooses the sites to wake.
"""
