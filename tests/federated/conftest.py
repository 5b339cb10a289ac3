"""These tests run in the environments of `make test-federated`."""

import os

# Flower and torchft read these when they are imported.
os.environ.update(
    FLWR_TELEMETRY_ENABLED="0",
    FLWR_DISABLE_UPDATE_CHECK="1",
    TORCHFT_USE_OTEL="false",
    GLOO_SOCKET_IFNAME="lo",
)


def pytest_configure(config):
    # As errors, they would fail every quorum: torchft calls the deprecated Logger.warn.
    config.addinivalue_line("filterwarnings", "ignore::DeprecationWarning:(?!gradwire)")
