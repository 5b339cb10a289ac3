"""Importing gradwire.torch refuses a PyTorch that is too old."""

import runpy

import gradwire.torch
import pytest
import torch


@pytest.mark.parametrize("version", ["1.13.1", "2.9.0", "2.14.1+cpu"])
def test_an_older_pytorch_is_refused(monkeypatch, version):
    monkeypatch.setattr(torch, "__version__", version)
    with pytest.raises(ImportError, match=r"needs PyTorch 2\.15 or later") as raised:
        runpy.run_path(gradwire.torch.__file__)
    assert f"found {version}" in str(raised.value)


@pytest.mark.parametrize("version", ["2.15.0a0+git1234567", "2.15.0", "3.0.0"])
def test_later_ones_and_their_nightly_builds_are_accepted(monkeypatch, version):
    monkeypatch.setattr(torch, "__version__", version)
    # The package is imported already, so its effects on the process must not be repeated.
    monkeypatch.setattr("gradwire._moved.keep_old_names", lambda *_: None)
    monkeypatch.setattr("gradwire.torch._lossy.loader_workers.watch_forks", lambda: None)
    assert "attach" in runpy.run_path(gradwire.torch.__file__)
