import pytest
from compatibility import releases


@pytest.fixture
def files(release, tmp_path):
    """A copy of what the release wrote."""
    releases.unpack(release, tmp_path)
    return tmp_path
