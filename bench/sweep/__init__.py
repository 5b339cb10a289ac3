"""The CPU time of every feature, on inputs that nobody has tuned to."""
