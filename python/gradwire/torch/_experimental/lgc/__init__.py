"""Training of the autoencoder of Learned Gradient Compression."""
