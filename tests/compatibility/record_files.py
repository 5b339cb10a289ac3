"""Write a release's frames, archives and version stores into the working directory."""

import json
from pathlib import Path

import cli_testing
import gradwire
import ml_dtypes
import numpy as np
import torch
from cli_testing import run
from compatibility import scenarios, states


def write_files():
    write_versions()
    write_level0()
    write_archives()
    write_folders()
    write_manifests()
    write_reordered()
    write_shared_storages()
    write_factors()
    write_repeats()
    write_complex()
    write_sampled_tables()
    write_hybrid_huffman()
    write_fp8_gennorm()
    gradwire.save(states.normalized(), "normalized.gw")
    write_update()
    write_private_store()


def write_versions():
    weight = scenarios.noise((32, 48), 0).numpy()
    saved = {}
    exact = gradwire.WeightPublisher("python-store", anchor_every=2)
    bounded = gradwire.WeightPublisher("bounded-store", method="delta_dnn(error=0.01)")
    for version in (1, 2, 3, 4):
        weight[::3, version] += 0.125
        state = saved[version] = {
            "steps": np.array([version]),
            "bias": weight[0].copy(),
            "weight": weight.astype(ml_dtypes.bfloat16),
        }
        Path(f"v{version}.safetensors").write_bytes(cli_testing.model(state))
        exact.publish(version, state)
        bounded.publish(version, state)
        chain = ("--chain=cli-store", f"--version={version}", "--anchor-every=2")
        run("delta", *chain, f"v{version}.safetensors")
    np.save("array.npy", weight)
    weight.tofile("raw.bin")
    run("compress", "v1.safetensors", "array.npy", "--level=3")
    run("compress", "raw.bin", "--dtype=f32", "--level=1")
    run("compress", "v1.safetensors", "--method=qsgd", "-o", "lossy.safetensors.gw")
    run("decompress", "-q", "lossy.safetensors.gw")
    run("delta", "v1.safetensors", "v2.safetensors", "-o", "cli-delta.gw")
    gradwire.save(saved[1], "python.gw")
    gradwire.save(saved[2], "python-delta.gw", reference=saved[1])
    Path("frame.gw").write_bytes(gradwire.compress(weight))


def write_level0():
    for name, x in states.level0().items():
        frame = gradwire.compress(x, level=0)
        assert gradwire.info(frame).pipeline == "cascade"
        Path(f"level0-{name}.gw").write_bytes(frame)
    Path("level0.safetensors").write_bytes(cli_testing.model(states.level0()))
    run("compress", "level0.safetensors", "--level=0")


def write_archives():
    gradwire.save(states.tied(0), "tied.gw")
    gradwire.save(states.tied(1), "tied-delta.gw", reference=states.tied(0))
    gradwire.save(states.rare_dtypes(), "dtypes.gw")
    gradwire.save(states.nested(), "nested.gw")
    run("compress", "v1.safetensors", "--budget=1500", "-o", "budget.safetensors.gw")
    run("decompress", "-q", "budget.safetensors.gw")


def write_folders():
    for version in (1, 2):
        folder = Path(f"folder{version}")
        (folder / "empty").mkdir(parents=True)
        (folder / "extra").mkdir()
        (folder / "config.json").write_text(json.dumps({"version": version, "ids": [0] * 99}))
        (folder / "model.safetensors").write_bytes(Path(f"v{version}.safetensors").read_bytes())
        torch.save(states.tied(version), folder / "model.pt")
        weight = scenarios.noise((32, 48), version).numpy()
        np.savez_compressed(folder / "extra/deflated.npz", weight=weight)
        np.save(folder / "extra/big-endian.npy", weight.T.astype(">f4"))
        run("delta", "--chain=folder-store", f"--version={version}", folder)
    run("compress", "folder1", "-o", "folder-packed")
    run("delta", "folder1", "folder2", "-o", "folder-delta")


def write_manifests():
    paged = gradwire.WeightPublisher("paged-store")
    for version in range(1, 43):
        paged.publish(version, states.small(version))
    for versions in ({1: 1, 2: 2, 3: 3}, {2: 12, 3: 13}):
        rewound = gradwire.WeightPublisher("rewound-store", rewind=True)
        for version, seed in versions.items():
            rewound.publish(version, states.small(seed))
    for store in ("paged-store", "rewound-store"):
        assert json.loads(Path(store, "manifest.json").read_text())["format_version"] == 2


def write_reordered():
    """Write archives whose layouts reorder axes, with each of the transforms 8, 9, 11 and 12."""
    for version in (1, 2):
        torch.save(states.views(version), f"views{version}.pt")
        run("delta", "--chain=views-store", f"--version={version}", f"views{version}.pt")
    run("delta", "views1.pt", "views2.pt", "-o", "views-delta.gw")
    np.savez("fortran.npz", **states.fortran())
    np.savez_compressed("fortran-deflated.npz", **states.fortran())
    run("compress", "views1.pt", "fortran.npz", "fortran-deflated.npz")


def write_shared_storages():
    """Write archives whose layouts interleave many entries, and archives with views."""
    for name in ("interleaved", "overlapping"):
        for version in (1, 2):
            torch.save(getattr(states, name)(version), f"{name}{version}.pt")
            run("delta", f"--chain={name}-store", f"--version={version}", f"{name}{version}.pt")
        run("delta", f"{name}1.pt", f"{name}2.pt", "-o", f"{name}-delta.gw")
        run("compress", f"{name}1.pt")


def write_factors():
    """Write frames and an archive with pipeline 8."""
    for name, x in states.divided().items():
        for level in (1, 2, 3):
            frame = gradwire.compress(x, level=level)
            assert "factor" in gradwire.info(frame).fractions
            Path(f"factor-{name}-level{level}.gw").write_bytes(frame)
    Path("factors.safetensors").write_bytes(cli_testing.model(states.divided()))
    run("compress", "factors.safetensors")
    infos = gradwire.info_batch(Path("factors.safetensors.gw").read_bytes())
    assert all("factor" in infos[name].fractions for name in states.divided())


def write_repeats():
    """Write frames, an archive and a store with pipeline 10."""
    state = states.repeated()
    repeating = state.keys() - {"mask"}  # zstd would save too little on that one.
    for name, x in state.items():
        for level in (2, 3):
            frame = gradwire.compress(x, level=level)
            assert (gradwire.info(frame).pipeline == "repeats") == (name in repeating)
            Path(f"repeats-{name}-level{level}.gw").write_bytes(frame)
    Path("repeats.safetensors").write_bytes(cli_testing.model(state))
    run("compress", "repeats.safetensors")
    run("delta", "--chain=repeats-store", "--version=1", "repeats.safetensors")
    Path("repeats.safetensors").unlink()
    infos = gradwire.info_batch(Path("repeats.safetensors.gw").read_bytes())
    assert {infos[name].pipeline for name in repeating} == {"repeats"}


def write_complex():
    """Write NumPy's complex64 arrays, which releases up to 0.11.0 list as flat bytes."""
    x = scenarios.noise((16, 48), 0).numpy().view("c8")
    for version in (1, 2):
        x[version] += 1
        arrays = {"plain": x, "fortran": np.asfortranarray(x), "swapped": x.astype(">c8")}
        (folder := Path(f"complex{version}")).mkdir()
        for name, array in arrays.items():
            np.save(folder / name, array)
        np.savez(folder / "stored", **arrays)
        np.savez_compressed(folder / "deflated", **arrays)
        run("delta", "--chain=complex-store", f"--version={version}", folder, warns="flat bytes")
    run("compress", "complex1", "-o", "complex-packed", warns="flat bytes")
    run("delta", "complex1", "complex2", "-o", "complex-delta", warns="flat bytes")


def write_sampled_tables():
    """Write frames whose tables were chosen from a sample of the symbols."""
    for tables in ("static", "hybrid"):
        method = f"lossless(level=1,coder=huffman,zeros=runs,pairs=false,tables={tables})"
        frame = gradwire.compress(states.large_gradient(), method=method)
        Path(f"sampled-{tables}.gw").write_bytes(frame)


def write_hybrid_huffman():
    """Write frames and an archive with pipeline 11. The default takes it for masked tensors."""
    state = states.flat_gradients()
    for name, x in state.items():
        for method in ("hhuff", "dhuff", "lossless"):
            frame = gradwire.compress(x, method=method)
            is_expected = method != "lossless" or name.startswith("masked")
            assert (gradwire.info(frame).pipeline == "hybrid_huffman") == is_expected
            if is_expected:
                Path(f"flat-{name}-{method}.gw").write_bytes(frame)
    Path("flat.safetensors").write_bytes(cli_testing.model(state))
    run("compress", "flat.safetensors", "--method=hhuff")
    Path("flat.safetensors").unlink()


def write_fp8_gennorm():
    """Write fp8 frames whose codes come from a GenNorm fit."""
    for name, x in states.fp8().items():
        frame = gradwire.compress(x, method="lossless(tables=gennorm)")
        assert frame != gradwire.compress(x)
        Path(f"gennorm-{name}.gw").write_bytes(frame)


def write_update():
    """Write a federated client's state after one update, and the frame of its next one."""
    _, state = states.update(0, b"")
    assert state.startswith(b"GWU1")
    Path("update.state").write_bytes(state)
    Path("update.gw").write_bytes(states.update(1, state)[0])


def write_private_store():
    """Write a store that begins private, and so notes its first readers."""
    source = Path("private.safetensors")
    source.write_bytes(cli_testing.model(states.small(1)))
    source.chmod(0o600)
    run("delta", "--chain=private-store", "--version=1", source, warns="private")
    assert Path("private-store/.gradwire-readers").read_text().split() == ["owner"]
