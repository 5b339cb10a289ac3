"""Reading and writing the user's tensors, of any library and on any device."""
