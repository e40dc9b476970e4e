"""What a site gives to its group, and at what cost to its owner: lending, usage, guests, idle traffic."""
