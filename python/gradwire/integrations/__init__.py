"""gradwire in training frameworks.

The modules ``transformers``, ``lightning``, ``accelerate``, ``flower`` and ``torchft`` each need
the extra of the same name. See docs/guide/integrations.md.
"""
