"""The doctor's step times, compared with those of layers of a realistic size."""

#: A layer has 50 MiB in bf16.
LAYERS, LAYER_ELEMENTS = 2, 25 * 2**20
