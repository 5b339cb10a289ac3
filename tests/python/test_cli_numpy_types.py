"""An array of a NumPy file keeps its type and shape, or the command says that it does not."""

import gradwire
import ml_dtypes
import numpy as np
import pytest
from cli_testing import check_round_trip, run

NATIVE = ["?", "i1", "u1", "i2", "u2", "i4", "u4", "i8", "u8", "f2", "f4", "f8", "c8"]
ORDERS = {"c": np.ascontiguousarray, "fortran": np.asfortranarray}


def values(dtype):
    real, imaginary = np.random.default_rng(0).integers(0, 9, (2, 40, 50))
    return (real + 1j * imaginary if np.dtype(dtype).kind == "c" else real).astype(dtype)


def assert_identical(found, wanted):
    wanted = wanted.astype(wanted.dtype.newbyteorder("="))
    assert (found.dtype, found.shape) == (wanted.dtype, wanted.shape)
    assert found.tobytes() == wanted.tobytes()


@pytest.mark.parametrize("dtype", [*NATIVE, ml_dtypes.bfloat16, ml_dtypes.float8_e5m2])
def test_an_array_is_loaded_and_extracted_as_it_was_saved(tmp_path, dtype):
    np.save(path := tmp_path / "a.npy", x := values(dtype))
    check_round_trip(path)
    assert_identical(gradwire.load(f"{path}.gw")["data"], x)
    run("decompress", f"{path}.gw", "--tensor=data", "-o", tmp_path / "b.npy")
    extracted = np.load(tmp_path / "b.npy")
    assert_identical(extracted if dtype in NATIVE else extracted.view(dtype), x)


@pytest.mark.parametrize("order", ORDERS)
def test_any_order_of_axes_and_bytes_gives_the_same_values(tmp_path, order):
    arrays = {end + name: ORDERS[order](values(end + name)) for name in NATIVE for end in "<>"}
    del arrays[">c8"]
    np.savez(path := tmp_path / "a.npz", **arrays)
    check_round_trip(path)
    loaded = gradwire.load(f"{path}.gw")
    if order == "fortran":
        loaded["<c8"] = loaded.pop("<c8.T").T
    for name, x in arrays.items():
        assert_identical(loaded[name], x)


@pytest.mark.parametrize("dtype", ["c16", ">c8", "U3", "M8[s]"])
def test_a_type_that_the_library_lacks_gets_a_warning(tmp_path, dtype):
    np.save(path := tmp_path / "a.npy", x := values(dtype))
    check_round_trip(path, warns="listed as flat bytes")
    assert gradwire.load(f"{path}.gw")["data"].tobytes() == x.tobytes()


@pytest.mark.parametrize("flags", [[], ["--dtype=u8", "--shape=16000"]])
@pytest.mark.parametrize(("order", "name"), [("c", "data"), ("fortran", "data.T")])
@pytest.mark.parametrize("dtype", ["<c8", ">c8"])
def test_a_script_can_treat_a_complex_array_as_bytes(tmp_path, dtype, order, name, flags):
    np.save(path := tmp_path / "a.npy", x := ORDERS[order](values(dtype)))
    run("compress", path, *flags, warns="flat bytes" if dtype == ">c8" else "")
    assert run("decompress", f"{path}.gw", "--tensor", name, "-o", "-").stdout == x.tobytes("A")


def test_a_lossy_method_leaves_complex_arrays_exact(tmp_path):
    arrays = {dtype: values(dtype) for dtype in ("<c8", ">c8", "f4")}
    arrays["f4"] -= 4  # Without negative values, it could be an optimizer's second moment.
    np.savez(path := tmp_path / "a.npz", **arrays)
    run("compress", path, "--method=topk", warns="flat bytes")
    loaded = gradwire.load(f"{path}.gw")
    exact = {name for name, x in loaded.items() if x.tobytes() == arrays[name].tobytes()}
    assert exact == {"<c8", ">c8"}
