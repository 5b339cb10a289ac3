"""Random sequences of commands, with repeats and the advice of their messages, lose no original.

A command may lose only what its line asks for: the inputs of a lossy --rm, the old version under
--in-place, the versions that prune drops, and a file that was there before and that a typed -f
replaces. Whatever the commands have left behind, a periodic job still takes each new file.
"""

import collections
import json
import os
import random
import re
import shutil
import struct
import subprocess
from pathlib import Path

import numpy as np
from cli_testing import TOOL, model

SEEDS, STEPS = 16, 5
STORE = "run/versions"
FOLDERS = ["a", "b", "run", "archive"]
FORCE = r"(?<!\S)-f\b"


def call(words, stdin=b""):
    return subprocess.run([TOOL, *words], input=stdin, capture_output=True, timeout=60, check=False)


def tensor_names(content):
    (size,) = struct.unpack_from("<Q", content)
    return set(json.loads(content[8 : 8 + size]))


def is_in_store(path):
    return str(path).startswith(STORE)


def without_output(words):
    at = words.index("-o") if "-o" in words else len(words)
    return [word for word in words[:at] + words[at + 2 :] if word != "--in-place"]


def moves_store(words, inputs):
    """Moving the store as a whole is right, but this test expects it to stay where it is."""
    return words[0] == "compress" and {"--rm", "-o"} <= set(words) and "run" in inputs


class Sequence:
    """Works in the current folder, and knows what each file there restores to."""

    def __init__(self, seed, seen):
        self.random, self.seen = random.Random(seed), seen
        self.log, self.restored, self.lossy = [f"seed {seed}"], {}, set()
        self.versions, self.checked_store = {}, None
        values = np.random.default_rng(seed).standard_normal((3, 64, 64), np.float32)
        for step, folder in enumerate(FOLDERS[:3]):
            Path(folder).mkdir()
            values[0, step] += 1
            Path(folder, "w.safetensors").write_bytes(model({"q": values[0], "k": values[1]}))
        Path("a/lora.safetensors").write_bytes(model({"lora": values[2, :32]}))
        Path("latest").symlink_to("b")
        self.attempt(["delta", "--chain", STORE, "run/w.safetensors"], [])
        self.attempt(["compress", *self.random.choice([[], ["--method", "qsgd"]])], ["b"])

    def files(self):
        paths = (Path(parent, name) for parent, _, names in os.walk(".") for name in names)
        return {path: path.read_bytes() for path in sorted(paths) if path.name[0] != "."}

    def original(self, content):
        """What the content restores to; a delta stands for itself."""
        if not content.startswith(b"GRDW"):
            return content
        if content not in self.restored:
            done = call(["-d"], content)
            self.restored[content] = self.original(done.stdout) if done.stdout else content
        return self.restored[content]

    def originals(self, files):
        return {self.original(data) for path, data in files.items() if not is_in_store(path)}

    def pick(self, *suffixes, in_store=0.15):
        """Some files or folders, in several spellings and not always distinct."""
        files = [path for path in self.files() if path.name.endswith(suffixes)]
        wants_store = self.random.random() < in_store
        files = [str(path) for path in files if is_in_store(path) == wants_store]
        path = self.random.choice(files or ["missing" + suffixes[0]])
        return self.random.choice([path, path, f"./{path}", re.sub("^b/", "latest/", path)])

    def choose(self):
        """A command line without its inputs, and those."""
        choice, chance = self.random.choice, self.random.random
        command = choice(["compress"] * 4 + ["decompress"] * 3 + ["apply", "store", "store"])
        if command == "store":
            publish = [
                "delta",
                "--chain",
                STORE,
                "--anchor-every",
                "2",
                self.pick(".safetensors", in_store=0),
            ]
            return choice([publish, ["prune", STORE, "--keep", choice("12")]]), []
        if command == "apply":
            old, new = (self.pick(".safetensors", in_store=0) for _ in range(2))
            method = ["--method", "qsgd"]
            made = ["delta", old, new], ["compress", new], ["compress", new, *method]
            name = f"step{len(self.log)}.gw"
            self.attempt([*choice(made), "-o", name], [])
            return ["apply", "--in-place", old, name], []
        words = [command, *["--rm"] * (chance() < 0.6), *["-f"] * (chance() < 0.1)]
        suffix = ".gw" if command == "decompress" else ".safetensors"
        folders = [name for name in FOLDERS if any(Path(name).rglob(f"*{suffix}"))] or FOLDERS
        inputs = [
            choice(folders) if chance() < 0.6 else self.pick(suffix, "manifest.json")
            for _ in range(choice([1, 2]))
        ]
        if command == "compress" and chance() < 0.35:
            words += choice([["--method", "topk"]] * 2 + [["--budget", "40%"]])
            inputs += ["keep=0.5"] * (chance() < 0.4)
        if chance() < 0.3 * len(inputs):
            one_file = [self.pick(".gw", in_store=0.7)] * (len(inputs) == 1)
            words += ["-o", choice(["archive/", "archive/", "b/", *one_file])]
        return (without_output(words) if moves_store(words, inputs) else words), inputs

    def attempt(self, words, inputs):
        """Runs a command, and notes what it has done to the store and which outputs are lossy."""
        before = self.files()
        done = call([*words, *inputs])
        message = done.stderr.decode()
        self.log.append(f"gradwire {' '.join([*words, *inputs])} -> {done.returncode} {message}")
        assert done.returncode in range(5), "\n".join(self.log)
        assert not ("--rm" in words and re.search(FORCE, message)), "\n".join(self.log)
        if "--method" in words or "--budget" in words:
            self.lossy |= set(self.files().values()) - set(before.values())
        if done.returncode == 0:
            self.seen[words[0]] += 1
            if "--chain" in words:
                self.versions[max(self.versions, default=-1) + 1] = Path(words[-1]).read_bytes()
            if words[0] == "prune":
                self.versions = dict(list(self.versions.items())[-int(words[-1]) :])
        self.check_store()
        return message if done.returncode else ""

    def check_store(self):
        store = {path: data for path, data in self.files().items() if is_in_store(path)}
        if store == self.checked_store:
            return
        self.checked_store = store
        for version, content in self.versions.items():
            is_intact = call(["checkout", STORE, str(version), "-c"]).stdout == content
            assert is_intact, "\n".join([*self.log, f"version {version} is lost"])

    def follow(self, message, words, inputs):
        """The command lines that the message advises."""

        def elsewhere(part=0):
            return [*without_output(words), "-o", f"other{len(self.log)}-{part}/"]

        def forced():
            """The user copies the files that the message offers to overwrite, and no others."""
            for number, path in enumerate(re.findall(r"(\S+) exists; overwrite it", message)):
                shutil.copy(path, f"copy{len(self.log)}-{number}")
            return [([*words, "-f"], inputs)]

        advice = {
            FORCE: forced,
            "another (-o|output)|use -o|with -o": lambda: [(elsewhere(), inputs)],
            "its own command": lambda: [(elsewhere(i), [one]) for i, one in enumerate(inputs)],
            "name it once": lambda: [(words, inputs[:1])],
            "gradwire checkout": lambda: [(["checkout", STORE, *elsewhere()[-2:]], [])],
        }
        found = [pattern for pattern in advice if re.search(pattern, message)]
        self.seen.update(found)
        return [line for pattern in found for line in advice[pattern]() if not moves_store(*line)]

    def asked_to_lose(self, words, inputs, before):
        def named(paths):
            places = [Path(path).resolve() for path in paths]
            return {
                path: data
                for path, data in before.items()
                if any(path.resolve().is_relative_to(place) for place in places)
            }

        if words[0] == "apply" and all(map(os.path.exists, words[2:])):
            old, update = (Path(path).read_bytes() for path in words[2:])
            new = self.original(update)
            is_delta = new == update
            if is_delta or (update not in self.lossy and tensor_names(new) == tensor_names(old)):
                return {old}
        is_lossy = "--method" in words or "--budget" in words
        if is_lossy and "--rm" in words and all(map(os.path.exists, inputs)):
            return self.originals(named(inputs))
        return set()

    def step(self, typed, inputs):
        before = self.files()
        asked = self.asked_to_lose(typed, inputs, before)
        pending = [(typed, inputs)] * 2
        for _ in range(6):
            if not pending:
                break
            words, inputs = pending.pop(0)
            advised = self.follow(self.attempt(words, inputs), words, inputs)
            pending += [line for line in advised if line not in pending]
            after = self.files()
            lossy = self.lossy | {self.original(content) for content in self.lossy}
            for path, content in before.items():
                if after.get(path, content) == content or "-f" not in words:
                    continue
                if "-f" in typed:
                    asked.add(self.original(content))
                else:
                    assert after[path] not in lossy, "\n".join([*self.log, f"{path} is lossy"])
            lost = self.originals(before) - self.originals(after) - asked
            names = [str(path) for path, data in before.items() if self.original(data) in lost]
            assert not names, "\n".join([*self.log, f"lost {names}"])

    def save(self, path):
        values = np.random.default_rng(self.random.getrandbits(32)).standard_normal((64, 64), "f4")
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(model({"q": values}))

    def archive_each_save(self):
        """Checkpoints with equal file names go into one folder, each by its own command."""
        words = ["compress", *self.random.choice([["--rm"], []]), "-o", "saves/"]
        for number in range(2):
            self.save(Path(f"save{number}/w.safetensors"))
            self.step(words, [f"save{number}"])

    def run_periodic_job(self):
        """Its glob also matches earlier outputs, finished folders and the store."""
        choice = self.random.choice
        words = ["compress", *choice([["--rm"], []]), *choice([["--method", "qsgd"], []])]
        pattern = choice(["*", "*/*"])
        for number in range(3):
            path = Path(f"job{number}/w.safetensors")
            self.save(path)
            saved = path.read_bytes()
            self.attempt(words, sorted(map(str, Path().glob(pattern))))
            restored = call(["-dc", f"{path}.gw"]).stdout
            assert len(restored) == len(saved), "\n".join([*self.log, f"{path} was not taken"])
            assert (restored == saved) == ("--method" not in words)
            assert path.exists() == ("--rm" not in words)


def test_sequences_of_commands_make_progress_and_lose_no_original(tmp_path, monkeypatch):
    seen = collections.Counter()
    for seed in range(SEEDS):
        (tmp_path / str(seed)).mkdir()
        monkeypatch.chdir(tmp_path / str(seed))
        sequence = Sequence(seed, seen)
        for _ in range(STEPS):
            sequence.step(*sequence.choose())
        sequence.archive_each_save()
        sequence.run_periodic_job()
    # Refusing everything would lose nothing either.
    assert all(seen[name] for name in ("compress", "decompress", "apply", "delta", "prune")), seen
    assert all(seen[advice] for advice in (FORCE, "its own command")), seen
