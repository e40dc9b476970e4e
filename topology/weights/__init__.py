"""Where a model's weights lie, how long they take to travel, and when they should."""
