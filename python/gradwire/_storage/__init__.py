"""Archives of many tensors, and the files and URLs that hold them."""
