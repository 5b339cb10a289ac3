"""Decentralized training with CHOCO-SGD."""
