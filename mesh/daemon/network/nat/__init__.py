"""NAT traversal: how sites that can only dial out take part. `switch` connects the parts; see docs/design/nat.md."""
