"""Launchers, which run a site's workers on nodes of Slurm, Kubernetes or Ray. The setting `engine` chooses one."""
