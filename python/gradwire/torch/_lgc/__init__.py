"""What Learned Gradient Compression needs beside the C++ library, which trains its network."""
