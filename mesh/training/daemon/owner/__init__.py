"""The owner's side of a training job: its membership and progress. The sites run the rounds among themselves."""
