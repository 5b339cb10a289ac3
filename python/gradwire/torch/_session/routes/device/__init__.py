"""Lossless exchanges that are coded on a CUDA device, and travel over the user's process group."""
