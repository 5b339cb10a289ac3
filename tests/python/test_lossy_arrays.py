"""Views of the per-element arrays of a lossy state."""

import numpy as np
from gradwire._core import LossyArray, LossyBucket, LossyState

TENSOR = ("weight", (2, 2), False)
SPEC = "topk(keep=0.25,min_count=1)"


def step(state, gradient):
    """Return the mean, or the error."""
    values = np.array(gradient, np.float32)
    exchange = LossyBucket(state, 0, "f32", [TENSOR]).start(values.view(np.uint8), state.step)
    while (message := exchange.next()) is not None:
        exchange.complete(*message[:2])
    if (error := exchange.error()) is not None:
        return error
    state.end_step(True)
    return values.tolist()


def test_a_written_residual_is_saved_and_sent():
    state = LossyState(SPEC, 0, 1)
    assert step(state, [1, 4, 2, 3]) == [0, 4, 0, 0]
    view = state.array("weight", LossyArray.residual)
    state.writable_array("weight", LossyArray.residual)[0] = 8
    assert view.tolist() == [8, 0, 2, 3]
    assert not view.flags.writeable

    loaded = LossyState(SPEC, 0, 1)
    loaded.load(state.save())
    assert loaded.array("weight", LossyArray.residual).tolist() == [8, 0, 2, 3]
    assert step(loaded, [1, 1, 1, 1]) == [9, 0, 0, 0]


def test_arrays_that_a_method_or_a_name_lacks_are_empty():
    state = LossyState(SPEC, 0, 1)
    state.add_tensor(TENSOR)
    sizes = {kind.name: state.writable_array("weight", kind).size for kind in LossyArray}
    assert sizes == {"residual": 4, "momentum": 0, "mean_residual": 0, "mean_momentum": 0}
    assert state.writable_array("bias", LossyArray.residual).size == 0


def test_an_overflow_with_a_written_residual_is_noticed():
    state = LossyState(SPEC, 0, 1)
    state.add_tensor(TENSOR)
    state.writable_array("weight", LossyArray.residual)[0] = 3e38
    assert "weight" in str(step(state, [1e38, 0, 0, 0]))
