"""The routes that a session's transfers can take. Each is a ``transfer.Route``.

``plain``: an uncompressed collective on the user's process group.
``blockwise``: the same, with values that are quantized on their device.
``device``: an exchange on that group by the kernels of ``src/device``: lossless, or ``sparse``.
``host``: a compressed exchange on the communication thread, over gradwire's own connections.
``streaming``: the part of ``host`` that takes lossy all-reduces on a device.
``node_shares``: a sum inside the node on the device, and then ``host`` for this rank's share.
"""
