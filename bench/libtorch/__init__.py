"""Whole training steps with LibTorch over MPI."""
