"""The released interface of gradwire.integrations is still there.

It needs the frameworks, so `make test-integrations` and `make test-federated` each run their part.
"""

import pytest
from compatibility import signatures
from compatibility.releases import interface, since

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of the frameworks' imports


@since("0.2.0")
@pytest.mark.parametrize("module", ["accelerate", "lightning", "transformers"])
def test_calls_for_trainers_still_bind(release, module):
    signatures.check_calls_bind(interface(release)["integrations"][module])


@since("0.2.0")
@pytest.mark.parametrize("module", ["flower", "torchft"])
def test_federated_calls_still_bind(release, module):
    signatures.check_calls_bind(interface(release)["integrations"][module])
