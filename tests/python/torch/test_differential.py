"""Random programs give the bits of plain PyTorch; ``tests/differential.py`` runs more of them."""

import pytest
import torch

pytestmark = pytest.mark.skipif(torch.__version__ < "2.9", reason="needs PyTorch 2.9")


@pytest.mark.slow
def test_random_programs_see_the_bits_of_plain_pytorch_and_do_not_wait():
    from differential import faults_of

    assert faults_of(range(12)) == []
