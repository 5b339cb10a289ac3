"""Deciding from the digests of the four runs whether the plugin or NCCL has changed a result."""

from __future__ import annotations

PLUGIN_WRONG, UNDECIDED, OTHER_ORDER = "plugin", "undecided", "order"
#: NCCL's two runs differ. The plugin's runs show which one is wrong if they agree with the other.
PLAIN_WRONG, THREADED_WRONG, NCCL_WRONG = "plain", "threaded", "nccl"


def causes(plain: str, threaded: str, plugin: str, forced: str, *, may_reorder: bool) -> list[str]:
    """Explain the differences between one rank's digests of one collective.

    ``may_reorder`` says that the collective sums, and that plain NCCL may do so in another order.
    The other three runs always sum in the order of NCCL's sockets.
    """
    if plugin == forced == threaded:
        return [] if plain == threaded else [OTHER_ORDER if may_reorder else PLAIN_WRONG]
    if plugin == forced == plain:
        return [THREADED_WRONG]
    if plain == threaded:
        return [PLUGIN_WRONG]
    about_plugin = UNDECIDED if plugin == forced else PLUGIN_WRONG
    return [about_plugin] if may_reorder else [about_plugin, NCCL_WRONG]
