"""What an owner reports of its jobs: the figures of each, and the metrics of all."""
