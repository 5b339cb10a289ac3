"""The state of a lossy method, by parameter name."""
