"""The interface snapshot holds every kind of member, and its check notices what breaks programs."""

import dataclasses

import pytest
from compatibility import members, signatures


class Base(dict):
    def __init__(self):
        self.inherited = 0

    def get(self, key):
        """A base class from another package has this name too."""


class Sample(Base):
    constant = 1

    def method(self, first, *, option=None):
        self.late, self._private = first, option

    @property
    def fixed(self):
        return 0

    def __len__(self):
        return 0


@dataclasses.dataclass(frozen=True)
class Report:
    field: int


@pytest.fixture(autouse=True)
def own_classes(monkeypatch):
    monkeypatch.setattr(members, "is_own", lambda cls: cls in (Base, Sample, Report))


def test_every_kind_of_member_is_recorded_and_passes_its_check():
    api = signatures.class_api(Sample)
    assert set(api) == {
        *("__bases__", "__len__", "constant", "fixed", "get", "inherited", "late", "method")
    }
    assert "builtins:dict" in api.pop("__bases__")
    for name, released in api.items():
        signatures.check_member(Sample, name, released, name)
    assert signatures.class_api(Report) == {"field": "read-only attribute"}


@pytest.mark.parametrize(
    ("name", "released"),
    [
        ("removed", "attribute"),
        ("removed", None),
        ("fixed", "attribute"),
        ("method", "read-only attribute"),
        ("fixed", signatures.parameters(lambda self: 0)),
        ("method", signatures.parameters(lambda self, renamed: 0)),
        ("method", signatures.parameters(lambda self, first=0: 0)),
        ("method", signatures.parameters(lambda self, first, option=None: 0)),
        ("method", signatures.parameters(lambda self, first, *, removed=None: 0)),
        ("method", signatures.parameters(lambda self, first, **options: 0)),
        ("__bases__", ["builtins:list"]),
    ],
)
def test_a_change_that_breaks_programs_fails_the_check(name, released):
    with pytest.raises(AssertionError, match="the path"):
        signatures.check_member(Sample, name, released, "the path")
