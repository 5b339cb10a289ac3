"""The communication core under every front end. Start with ``session.py``."""
