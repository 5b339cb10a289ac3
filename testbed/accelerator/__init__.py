"""A simulated accelerator for the CPU build of PyTorch, which detects races between streams."""
