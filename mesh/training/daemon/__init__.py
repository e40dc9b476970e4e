"""Training inside the daemon: a site's workers, policy and states, and the job's `owner`. Imports no torch."""
