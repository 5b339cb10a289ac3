"""The exchange core under every front end; ``session.py`` is the place to start."""
