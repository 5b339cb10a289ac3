"""Optimizers with master weights, for the front ends that change weights between steps."""
