"""The invariants that hold after every fault."""

import json
import os
import signal
from pathlib import Path

from gradwire import WeightPublisher, WeightSubscriber

from file_faults.scenarios import INDEX, SERVER, fresh_output

OUT = Path("out")


def served():
    """What the server's user finds: the files, with the shards that the index names."""
    os.setegid(SERVER)
    os.seteuid(SERVER)
    try:
        if (OUT / "manifest.json").exists():
            subscriber = WeightSubscriber(OUT)
            return {name: x.tobytes() for name, x in subscriber.checkout().items()}
        paths = [*OUT.glob("[!.]*"), *OUT.glob("[!.]*/[!.]*")]
        files = {str(path.relative_to(OUT)): path for path in paths if path.is_file()}
        if INDEX in files and "model.safetensors" not in files:
            shards = json.loads(files.pop(INDEX).read_text())["weight_map"].values()
            files = {name: x for name, x in files.items() if x.suffix != ".safetensors"}
            files |= {Path(x).name: OUT / x for x in shards if (OUT / x).exists()}
        return {name: path.read_bytes() for name, path in files.items()}
    finally:
        os.seteuid(0)
        os.setegid(0)


def on_disk():
    """Everything that the next writer can see, but for the random part of a lock file."""
    found = {}
    for path in OUT.rglob("*"):
        content = path.readlink() if path.is_symlink() else path.is_dir() or path.read_bytes()
        status = path.lstat()
        content = len(content) if path.name.startswith(".gradwire-lock") else hash(content)
        found[str(path)] = content, status.st_mode, status.st_uid, status.st_gid
    return found


class Sweep:
    """Runs a scenario once without faults, to learn its calls and its result."""

    def __init__(self, scenario, runner):
        self._scenario, self._runner, self._repaired = scenario, runner, set()
        self._moves = "--rm" in str(scenario.program)
        if callable(scenario.program):
            with fresh_output(scenario):
                scenario.program()  # Later runs then have nothing to import.
        with fresh_output(scenario):
            self._is_store = (OUT / "manifest.json").exists()
            self._old = self._view()
            code, said = self._run([], is_traced=True)
            assert code == 0, said
            self._new, self._names = self._view(), self._listing()
        unavailable = [rule.partition("=")[0] for rule in scenario.rules]
        self.faults = [x for x in runner.faults() if x.call.split()[0] not in unavailable]
        assert self.faults

    def check(self, fault):
        with fresh_output(self._scenario):
            code, said = self._run(fault.rules)
            expected = [-signal.SIGKILL] if fault.kind == "kill" else range(5)
            assert code in expected, f"exit code {code}: {said}"
            found = self._view()
            assert self._is_whole(found), f"no whole model: {self._ages(found)}"
            assert code != 0 or found == self._new, f"false success: {self._ages(found)}"
            if (state := frozenset(on_disk().items())) not in self._repaired:
                self._repaired.add(state)
                self._check_retry()

    def _check_retry(self):
        if self._moves and self._listing() == self._names:
            return  # No input is left.
        code, said = self._run([], user=1003, host="second")
        assert code == 0, f"the retry fails: {said}"
        if self._is_store:  # The files of replaced versions may stay until the store is pruned.
            WeightPublisher(OUT).prune(99)
            assert not WeightSubscriber(OUT).verify(), "the store is damaged"
        assert (found := self._view()) == self._new, f"after the retry: {self._ages(found)}"
        assert self._listing() == self._names, f"the retry leaves {self._listing()}"

    def _run(self, rules, **who):
        # Where there is no old file to take permissions from, the umask decides.
        has_new_files = self._is_store or self._moves or not self._old
        former = os.umask(0 if has_new_files else 0o077)
        try:
            rules, who = self._scenario.rules + rules, {"user": self._scenario.user} | who
            return self._runner.run(self._scenario.program, rules, **who)
        finally:
            os.umask(former)

    def _view(self):
        if self._moves:
            return {str(x): x.read_bytes() for x in OUT.rglob("[!.]*") if x.is_file()}
        return served()

    def _listing(self):
        paths = list(OUT.rglob("*"))
        return sorted(x.suffix if self._is_store else f"{x}{'@' * x.is_symlink()}" for x in paths)

    def _is_whole(self, found):
        if found in (self._old, self._new):
            return True
        if not (self._moves and found.items() <= (self._old | self._new).items()):
            return False
        return {x.removesuffix(".gw") for x in found} == {x.removesuffix(".gw") for x in self._old}

    def _ages(self, found):
        def age(name):
            if name not in found:
                return "missing"
            return {self._old.get(name): "old", self._new.get(name): "new"}.get(found[name], "bad")

        return {name: age(name) for name in sorted(self._old | self._new | found)}
