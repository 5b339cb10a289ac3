"""The CPU time and the host memory that a lossy spec costs a node, for each parameter."""
