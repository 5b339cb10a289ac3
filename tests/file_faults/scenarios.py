"""The commands that replace or remove a user's files, and the file systems that they run on."""

import contextlib
import ctypes
import json
import os
import shutil
from pathlib import Path
from typing import NamedTuple

import gradwire
import numpy as np
from cli_testing import model, run

from file_faults.injection import GROUP, rule

SERVER, INDEX = 1001, "model.safetensors.index.json"
FILE = "out/model.safetensors"


class Scenario(NamedTuple):
    program: object  #: the command's arguments, or a function
    start: str  #: the folder of inputs that "out" is a copy of
    system: str = "plain"

    @property
    def user(self):
        return 1002 if self.system == "other-user" else 0

    @property
    def rules(self):
        return [rule("link", "EPERM"), rule("symlink", "EPERM")] * (self.system == "no-links")


def weights(version):
    return {name: np.full(16384, version + k / 4, "f4") for k, name in enumerate("abc")}


def save_model(folder, version, shards):
    Path(folder, "head").mkdir(parents=True)
    files = {
        name: f"model-{k:05}-of-{len(shards):05}.safetensors"
        for k, names in enumerate(shards, 1)
        for name in names
    }
    for names in shards:
        Path(folder, files[names[0]]).write_bytes(model({x: weights(version)[x] for x in names}))
    Path(folder, INDEX).write_text(json.dumps({"weight_map": files}))
    Path(folder, "head/config.json").write_text(str(version))


def write_inputs():
    for version, name in enumerate(["old", "new"]):
        save_model(name, version, ["ab", "c"])
        Path(f"{name}-file").mkdir()
        Path(f"{name}-file/model.safetensors").write_bytes(model(weights(version)))
        gradwire.WeightPublisher("tensors").publish(version, weights(version))
        run("delta", "--chain", "folders", name, "--anchor-every", 1)
        run("compress", name, "-o", f"{name}-packed")
    save_model("three-shards", 0, "abc")
    Path("three-shards/blobs").mkdir()  # The Hugging Face cache has such links.
    Path("three-shards", INDEX).rename("three-shards/blobs/index")
    Path("three-shards", INDEX).symlink_to("blobs/index")
    shutil.copytree("old", "with-tokens")
    Path("with-tokens/special_tokens_map.json").write_text("old")
    shutil.copytree("new-file", "tokenized")
    Path("tokenized/tokenizer.json").write_text("new")
    Path("tokenized/tokenizer_config.json").write_text("{}")
    run("delta", "--chain", "single", "tokenized")
    shutil.copytree("old-file", "with-processor/speech")
    shutil.copy("old-file/model.safetensors", "with-processor/speech/model.fp16.safetensors")
    Path("with-processor/speech/processor_config.json").write_text('{"feature_extractor": {}}')
    shutil.copytree("new-file", "pipeline/speech")
    Path("pipeline/speech/preprocessor_config.json").write_text("{}")
    run("delta", "--chain", "pipelines", "pipeline")
    run("delta", "old", "new", "-o", "deltas")
    run("delta", "old-file/model.safetensors", "new-file/model.safetensors", "-o", "delta.gw")
    Path("empty").mkdir()


def _updates(name, store, path, start, systems, base=None):
    def update():
        gradwire.WeightSubscriber(f"in/{store}").update_checkpoint(path, start=base)

    command = f"checkout -f in/{store} -o {path}" + (f" --from {base}" if base else "")
    return {
        f"{caller}-{name}-{system}": Scenario(program, start, system)
        for caller, program in {"command": command, "python": update}.items()
        for system in systems.split()
    }


SCENARIOS = {
    **_updates("file", "tensors", FILE, "old-file", "plain full-overlay"),
    **_updates("shards", "tensors", "out/", "old", "plain overlay"),
    **_updates("folder", "folders", "out/", "old", "full-overlay"),
    **_updates("resharded", "folders", "out/", "three-shards", "other-user"),
    **_updates("new", "tensors", "out/", "empty", "plain", base="in/old"),
    "command-split-other-user": Scenario(
        "checkout -f in/folders -o out/", "old-file", "other-user"
    ),
    "command-merged": Scenario("checkout -f in/single -o out/", "with-tokens"),
    "command-pipeline": Scenario("checkout -f in/pipelines -o out/", "with-processor"),
    "command-shards-no-links": Scenario("checkout -f in/tensors -o out/", "old", "no-links"),
    "compress": Scenario("compress -f in/new -o out", "old-packed"),
    "compress-rm": Scenario("compress --rm out", "old"),
    "decompress": Scenario("decompress -f in/new-packed -o out", "old"),
    "decompress-rm": Scenario("decompress --rm out", "old-packed"),
    "delta": Scenario("delta -f in/new in/old -o out", "deltas"),
    "apply": Scenario("apply -f in/old in/deltas -o out", "old"),
    "apply-in-place": Scenario(f"apply --in-place {FILE} in/delta.gw", "old-file"),
    "rewind": Scenario("delta --chain out in/old-file --version 1 --rewind", "tensors"),
    "prune": Scenario("prune out --keep 1", "folders"),
    "python-save": Scenario(lambda: gradwire.save(weights(1), f"out/{INDEX}.gw"), "old-packed"),
    "python-rewind": Scenario(
        lambda: gradwire.WeightPublisher("out", rewind=True).publish(1, weights(2)), "tensors"
    ),
    "python-prune": Scenario(lambda: gradwire.WeightPublisher("out").prune(1), "folders"),
}

_libc = ctypes.CDLL(None, use_errno=True)


@contextlib.contextmanager
def mounted(kind, path, options=""):
    Path(path).mkdir(exist_ok=True)
    if _libc.mount(b"none", os.fsencode(path), kind.encode(), 0, options.encode()) != 0:
        raise OSError(ctypes.get_errno(), f"cannot mount {kind}")
    try:
        yield
    finally:
        _libc.umount2(os.fsencode(path), 2)  # MNT_DETACH


def _give_to_server(folder, system):
    """The writers are in the group, and the server is not. Two systems let everyone read."""
    mask = 0o777 if system in ("overlay", "no-links") else 0o770
    for path in [Path(folder), *Path(folder).rglob("*")]:
        os.chown(path, SERVER, GROUP)
        path.chmod((0o775 if path.is_dir() else 0o644) & mask)


@contextlib.contextmanager
def fresh_output(scenario):
    is_overlay = "overlay" in scenario.system
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, place := "image" if is_overlay else "out")
        shutil.copytree(f"in/{scenario.start}", place, symlinks=True, dirs_exist_ok=True)
        _give_to_server(place, scenario.system)
        if is_overlay:
            # The weights take 192 KiB, and no old shard fits beside them.
            size = "size=260k" * (scenario.system == "full-overlay")
            stack.enter_context(mounted("tmpfs", "top", size))
            os.mkdir("top/upper")
            os.mkdir("top/work")
            _give_to_server("top/upper", scenario.system)
            layers = "lowerdir=image,upperdir=top/upper,workdir=top/work"
            stack.enter_context(mounted("overlay", "out", layers))
        yield
