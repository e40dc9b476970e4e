"""What a job does next. Everything here is pure. Begin with `decide`."""
