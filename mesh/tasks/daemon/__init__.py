"""The site's side of tasks: accepts them, runs them in processes with limits, and stores data and results."""
