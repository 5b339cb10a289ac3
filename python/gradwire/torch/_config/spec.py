"""What a spec string asks for: "lossless(level=3)", "none", "auto", "dgc(keep=0.001)", ...

In: the string. Out: a ``Spec``. Assumes: nothing of the string.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from gradwire import _core
from gradwire._coding.options import compress_options
from gradwire.errors import ArgumentError

_TORCH_DTYPES = {"bf16": "bfloat16", "f16": "float16"}


@dataclass(frozen=True)
class Spec:
    """A parsed spec; ``text`` is the same for the same spec, whatever its blanks."""

    text: str
    cast: str | None = None  #: name of the torch dtype that wider floats are sent in
    method: str | None = None  #: of the codec; None: a plain all-reduce; "auto": see candidates
    every: int = 0  #: steps between measurements, for "auto"
    is_lossy: bool = False  #: ``method`` or a rule is lossy; the rest is sent losslessly
    options: tuple[tuple[str, str], ...] = ()  #: those given to "lossless", "dhuff" or "hhuff"
    bits: int = 0  #: of "blockwise", which has no ``method`` and none of the lossy methods' state
    # What the canonical text no longer shows:
    dropped_defaults: tuple[str, ...] = field(default=(), compare=False)  #: such as "warmup=300"
    momentum: float = field(default=0.0, compare=False)  #: that the method applies by itself
    states_momentum: bool = field(default=False, compare=False)

    @property
    def is_blockwise(self) -> bool:
        return self.bits > 0

    @property
    def drops_delay_compensation(self) -> bool:
        return "delay=compensate" in self.dropped_defaults

    @property
    def warning(self) -> str:
        """The warning about tuned defaults that are off, or ""."""
        # Delay compensation depends on the optimizer, and has its own warning.
        if all(default.partition("=")[0] == "delay" for default in self.dropped_defaults):
            return ""
        return (
            f"this spec turns off the tuned defaults {', '.join(self.dropped_defaults)}, which can "
            "cost accuracy. Add defaults=tuned to keep them, or defaults=auto to silence this"
        )

    @property
    def is_auto(self) -> bool:
        return self.method == "auto"

    def candidates(self, order: str) -> list[str]:
        """The specs that may be in use, all of the same bits; the first is what others must beat.

        In rank order a plain all-reduce would give other bits than an exchange.
        """
        if not self.is_auto:
            return [self.text]
        head, plus, _ = self.text.rpartition("+")
        plain = head or "none" if order == "gloo" else f"{head}{plus}lossless(coder=stored)"
        return [plain, *(f"{head}{plus}lossless(level={level})" for level in (0, 2))]

    @property
    def codec(self) -> str:
        """The codec of whatever travels losslessly: "lossless", "dhuff" or "hhuff"."""
        name = (self.method or "").partition("(")[0]
        return name if name in ("dhuff", "hhuff") else "lossless"

    @property
    def threads(self) -> int | None:
        """As in "lossless(threads=4)"."""
        words = self._words()
        return int(words["threads"]) if "threads" in words else None

    def level(self, default: int) -> int | None:
        """The level in use, None where nothing is coded losslessly.

        default: holds unless the spec names a level, or an option that level 0 does not have.
        """
        words = self._words()
        if self.method is None or self.is_lossy or words.get("coder") == "stored":
            return None
        if self.codec != "lossless":
            return 1
        return int(words.get("level", 2 if words.keys() - {"threads", "checksum"} else default))

    def compress_options(self, level: int = 2) -> _core.CompressOptions:
        """Options of the codec, on one thread: threads share out pieces. level: see ``level``."""
        words = {**self._words(), "threads": 1}
        if self.codec == "lossless" and (chosen := self.level(level)) is not None:
            words["level"] = chosen
        text = ",".join(f"{key}={value}" for key, value in words.items())
        return _codec_options(f"{self.codec}({text})" if self.method else "none", level)

    def _words(self) -> dict[str, str]:
        return {} if self.is_lossy else dict(self.options)


def _codec_options(method: str, level: int = 2) -> _core.CompressOptions:
    return compress_options(method, level, "auto", "hybrid", 1, True)


def describe_spec(text: object) -> _core.SpecInfo:
    """What any spec declares. Raises ArgumentError, with near names for unknown words."""
    if not isinstance(text, str):
        raise ArgumentError(f"spec must be a string, got {text!r}")
    try:
        return _core.describe_spec(_compact(text))
    except ArgumentError as error:
        raise ArgumentError(f"spec {text!r}: {error}") from None


def parse_spec(text: object) -> Spec:
    """Parse a spec that can all-reduce. Raises ArgumentError for any other."""
    info = describe_spec(text)
    compact = _compact(str(text))
    if info.kind == "lossy":
        try:
            canonical = _core.canonical_method(compact)
        except ArgumentError as error:
            raise ArgumentError(f"spec {text!r}: {error}") from None
        return Spec(
            canonical,
            method=canonical,
            is_lossy=True,
            dropped_defaults=tuple(info.dropped_defaults),
            momentum=info.momentum,
            states_momentum=info.states_momentum,
        )
    if info.kind == "blockwise":
        bits = int(dict(info.options)["bits"])
        return Spec(f"blockwise(bits={bits})", bits=bits)
    cast = _TORCH_DTYPES.get(info.cast)
    if info.kind == "none":
        return Spec(info.stages[0], cast)
    if info.kind == "auto":
        return Spec(compact, cast, "auto", info.every)
    return Spec(compact, cast, compact.rpartition("+")[2], options=tuple(info.options))


def _compact(text: str) -> str:
    return "".join(text.split()).lower()
