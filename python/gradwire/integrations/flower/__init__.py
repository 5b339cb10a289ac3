"""Compressed weights and updates for Flower. See docs/guide/integrations.md.

Add ``gradwire_mod`` to the ClientApp and wrap the ServerApp's strategy in ``GradwireStrategy``.
"""

from gradwire.integrations.flower._client import gradwire_mod
from gradwire.integrations.flower._server import Traffic
from gradwire.integrations.flower._strategy import GradwireStrategy

__all__ = ["GradwireStrategy", "Traffic", "gradwire_mod"]
