"""Accounts for each request at its *entry peer*, the one that the client has asked: in metrics, usage and the log."""
