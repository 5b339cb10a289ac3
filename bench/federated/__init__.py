"""Benchmarks of Flower and torchft, in the environments of scripts/setup_federated.sh."""
