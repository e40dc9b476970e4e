"""Sleep and wake: a site stops its own machine when idle, and a waker starts it again within a budget."""
