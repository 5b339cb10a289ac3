"""Record the messages of training jobs, and replay them through a network transport."""
