"""Hand-made frames that break one rule of format.md each; see make_malformed.py."""
