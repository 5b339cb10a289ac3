"""Gives imaginary GPUs to every process that has this folder in PYTHONPATH and imports torch."""

import gc
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType


class TorchLoader(SourceFileLoader):
    @classmethod
    def find_spec(cls, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name) if name == "torch" else None
        if spec is not None and spec.origin is not None:
            spec.loader = cls(name, spec.origin)
        return spec

    def exec_module(self, module: ModuleType) -> None:
        from testbed.cuda import controls

        controls.replace_runtime(Path(self.path).parents[1])
        # Collections during the import, and later over its objects, only slow a short job down.
        gc.disable()
        super().exec_module(module)
        gc.freeze()
        gc.enable()
        controls.replace_kernels()


sys.meta_path.insert(0, TorchLoader)
