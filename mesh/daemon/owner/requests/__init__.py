"""The owner's side of a job's requests: it says where they are served, and knows them only by figures."""
